# COVID-19 on real lung CT: eight sites with label skew share a frozen ResNet-18.
name: scanner-twins-real
seeds: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]
rounds: 15
topology: {use: ring, twins: 8}
links: {latency: 0.1, bandwidth: 5.0e6}
data:
  use: images
  path: ../data/sars_cov2_ct
  block: 8                      # the set names no patients, so neighbouring files stay together
  split: {use: dirichlet, alpha: 0.5, min_patients: 4}
  test: 0.25
  validation: 0.15
model: {use: timm/resnet18.a1_in1k, size: 224, levels: 4}
transfer: {use: head, standardise: false}
training: {lr: 0.01, momentum: 0.9, decay: 0.93, batch: 32, steps: 15, loss: balanced, own_prior: true, seconds_per_sample: 0.005}
models: none
previews: false

variants:
  gossip-lda: {method: gossip_lda, exchange: {head: shared}}
  server-lda: {method: fedavg, knowledge: lda}
  local-lda: {method: local, knowledge: lda}
  gossip-exact: {method: gossip_exact}
  gossip: {}
  fedavg: {method: fedavg}
  fedavgm: {method: fedavgm}
  scaffold: {method: scaffold}
  clustered: {method: clustered}
  clustered-split: {method: clustered, cloud: {gamma: 0}}   # without the test that guards a split
  local: {method: local}

tune:
  trials: 4
  metric: loss                  # accuracy on so few validation images is mostly chance
  values: {training.lr: [0.003, 0.01, 0.03, 0.1]}
