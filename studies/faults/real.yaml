# COVID-19 on real lung CT, at eight sites with label skew, in rounds of 4 s.
# The study sets the seeds, and tunes training.lr for FedAvg without faults.
name: faults
rounds: 8
topology: {use: ring, twins: 8}
links: {latency: 0.1, bandwidth: 1.0e8}
data:
  use: images
  path: ../data/sars_cov2_ct
  block: 8                      # the set names no patients, so neighbouring files stay together
  split: {use: dirichlet, alpha: 0.5, min_patients: 4}
  test: 0.25
  validation: 0.15
model: {use: timm/resnet18.a1_in1k, size: 224}
transfer: head
training: {decay: 0.9, momentum: 0.9, batch: 32, steps: 8, loss: balanced, seconds_per_sample: 0.005}
models: none
previews: false
live: {round_seconds: 4}        # so that a fault hits the same rounds of every method
pace: {use: synchronous, deadline: 4}
evaluate: {every: 8, lead: all}

variants:
  gossip: {}
  gossip-lda: {method: gossip_lda, exchange: {head: shared}}
  gossip-exact: {method: gossip_exact}
  fedavg: &server {method: fedavg, cloud: {wait: 4, deadline: 2}}
  server-lda: &lda {<<: *server, knowledge: lda}
  # per cent of the twins are off at any time; every 8 s others are drawn
  gossip-lda-absent-50: {method: gossip_lda, exchange: {head: shared}, incidents: &half [{kind: absences, share: 0.5, length: 8, until: 1000}]}
  gossip-exact-absent-50: {method: gossip_exact, incidents: *half}
  fedavg-absent-50: {<<: *server, incidents: *half}
  server-lda-absent-50: {<<: *lda, incidents: *half}
  # per cent of the rounds, at the end, are without the server
  fedavg-outage-50: {<<: *server, incidents: &late [{kind: outage, twin: cloud, at: 16}]}
  server-lda-outage-50: {<<: *lda, incidents: *late}
  fedavg-outage-100: {<<: *server, incidents: &always [{kind: outage, twin: cloud, at: 0}]}
  server-lda-outage-100: {<<: *lda, incidents: *always}
