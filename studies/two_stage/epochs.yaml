# Stage 2 with eight epochs in all, in rounds of 1, 4 or 8. The study sets `data.split`.
name: two-stage-epochs
seeds: [1, 2, 3]
rounds: 8
topology: {use: ring, twins: 4}
data:
  use: images
  path: ../data/sars_cov2_ct
  size: 96
  block: 8
  test: 0.25
model: {backbone: squeezenet1_1, embedding: all}
source: {scenario: stage-1.yaml}
method: fedavg
training: {optimizer: adam, lr: 1.0e-4, batch: 16, epochs: 1, shift: 4, flip: true}
evaluate: {every: 8}
models: none
previews: false

variants:
  epochs-1: {}
  epochs-4: {rounds: 2, training: {epochs: 4}}
  epochs-8: {rounds: 1, training: {epochs: 8}}
  gossip-lda: {method: gossip_lda, exchange: {head: shared}, rounds: 1, training: {shift: 0, flip: false}}
