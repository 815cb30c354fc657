# Stage 1 from ImageNet: the two blocks of layer3. The study writes a table for each task and fold.
rounds: 3
topology: {use: ring, twins: 3}
data: {use: images, size: 32, split: site, test: 0.05, validation: 0.01}
model: {use: timm/resnet18.a1_in1k, size: 64}
method: fedavg
transfer: {use: last_blocks, blocks: 2}
training: {optimizer: adam, lr: 0.001, batch: 32, loss: balanced}
evaluate: {every: 3}
previews: false
checkpoint: {every: 100, seconds: null}
