# Stage 2: two sites learn malignancy from few patients. The study sets the table and `source`.
rounds: 1
topology: {use: ring, twins: 2}
data: {use: images, manifest: stage-2.csv, size: 32, split: iid, validation: 0.01}
model: {use: timm/resnet18.a1_in1k, size: 64}
save_predictions: true
models: none
previews: false
checkpoint: {every: 100, seconds: null}

# The study tunes knowledge.shrink and training.lr on the runs without a stage 1.
variants:
  lda: {method: gossip_lda, knowledge: {use: lda}, exchange: {head: shared}}
  fedavg:
    method: fedavg
    rounds: 3
    transfer: {use: last_blocks, blocks: 2}
    training: {optimizer: adam, batch: 32, epochs: 3, loss: balanced, augment: "turns.py:turn"}
    evaluate: {every: 3}
