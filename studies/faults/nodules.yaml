# Three classes of lung nodules at eight sites with label skew, on links of 40 Mbit/s. The study writes the
# manifest, tunes training.lr for each variant, and sets the keys of each condition in conditions.py.
name: faults
rounds: 30
topology: {use: exponential, twins: 8}
links: {latency: 0.05, bandwidth: 5.0e6}
data:
  use: images
  path: ../data/lidc_nodules
  manifest: ../nodules.csv
  size: 64
  split: {use: dirichlet, alpha: 0.1}
  validation: 0                 # cohorts.py sets the validation patients aside
model: {use: timm/resnet18.a1_in1k, size: 112}
transfer: head
training: {loss: cross_entropy, steps: 5, momentum: 0, seconds_per_sample: 0.005}
evaluate: {every: 2, lead: all}
save_predictions: true
models: none
checkpoint: {every: 1000, seconds: null}

variants:
  ring: {method: gossip, topology: &ring {use: ring, twins: 8}}
  exponential: {method: gossip}
  complete: {method: gossip, topology: {use: complete, twins: 8}}
  exact: {method: gossip_exact}
  lda: {method: gossip_lda, rounds: 1}
  hybrid: {method: hybrid, topology: *ring, cloud: {every: 5}, uplink: &gigabit {cloud: 1.25e8}}
  fedavg: {method: fedavg, uplink: *gigabit}
  clustered: {method: clustered, uplink: *gigabit}
  local: {method: local}
  pooled: {method: pooled, training: {batch: 128}}    # as many images in a step as eight twins
