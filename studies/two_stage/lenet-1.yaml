# Stage 1 from random weights. The study writes a table for each task and fold.
rounds: 20
topology: {use: ring, twins: 3}
data: {use: images, size: 32, split: site, test: 0.05, validation: 0.01}
model: {use: "lenet.py:build", mean: [0.4], std: [0.3]}
method: fedavg
training: {optimizer: adam, lr: 0.003, batch: 32, reset_optimizer: false, loss: balanced, augment: "turns.py:turn"}
evaluate: {every: 20}
previews: false
checkpoint: {every: 100, seconds: null}
