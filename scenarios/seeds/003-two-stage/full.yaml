# Two-stage federated transfer learning on real lung CT: SARS-CoV-2 CT-scan (CC BY-NC-SA 4.0), blocks of 8 files as patients.
# Stage 1, one site: normal, benign or malignant lung on other CT, from ImageNet weights (stage-1-ct.yaml). Stage 2: COVID-19 or not.
# Data: docs/data.md. The set has no patient ids, so neighbours in the list may be one patient: they are never split.
name: two-stage
seed: 1
rounds: 8
topology: {use: complete, twins: 4}
data:
  use: images
  manifest: ../../../../shared/data/sars_cov2_ct/manifest.csv
  size: 96
  block: 8
  split: {use: dirichlet, alpha: 0.5, min_patients: 6}
  test: 0.25
  left_out_sites: [ct-05]
model: {backbone: squeezenet1_1, embedding: all}     # the head sees what every layer group gives out
source: {scenario: stage-1-ct.yaml}
training: {optimizer: adam, lr: 1.0e-4, batch: 16, epochs: 1, shift: 4, flip: true, loss: balanced, own_prior: true}
evaluate: {every: 8}
knowledge: {use: lda, shrink: 0.5, min_images_per_class: 3}
save_predictions: true         # for intervals over patients
variants:                      # the scenario itself, gossip-lda: neighbours average all layers, with a closed-form head
  server: &server {method: fedavg}
  fedavg: {<<: *server, knowledge: null}         # as in the paper: the head is trained too
  scratch: {source: null}                        # gossip-lda without stage 1
  local: {method: local}                         # nobody talks to anybody
  pooled: {method: pooled}                       # all studies in one place
tune: {trials: 2, metric: loss, values: {training.lr: [1.0e-4, 3.0e-4]}}
seeds: [1, 2, 3]
