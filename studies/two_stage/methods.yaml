# Stage 2: four twins with label skew learn COVID-19 on real lung CT.
name: two-stage
seeds: [1, 2, 3]
rounds: 8
topology: {use: ring, twins: 4}
data:
  use: images
  path: ../data/sars_cov2_ct
  size: 96
  block: 8
  split: {use: dirichlet, alpha: 0.5, min_patients: 6}
  test: 0.25
model: {backbone: squeezenet1_1, embedding: all}
source: {scenario: stage-1.yaml}
method: fedavg
training: {optimizer: adam, lr: 1.0e-4, batch: 16, epochs: 1, shift: 4, flip: true, loss: balanced}
evaluate: {every: 8}
models: none
previews: false

variants:
  fedavg: {}
  imagenet: &imagenet {source: null, model: {weights: ../data/weights/squeezenet1_1-imagenet1k.safetensors}}
  scratch: {source: null}
  gossip-exact: {method: gossip_exact}
  gossip-lda: &lda {method: gossip_lda, exchange: {head: shared}, training: {shift: 0, flip: false}}
  gossip-lda-imagenet: {<<: [*lda, *imagenet]}

tune: {trials: 2, metric: loss, values: {training.lr: [1.0e-4, 3.0e-4]}}
