# A small CNN on chest X-rays (PneumoniaMNIST, CC BY 4.0; no CT). Most twins have nearly one class only.
# p2pftl compare scenarios/real-pneumonia.yaml --baseline fedavg; docs/methods.md says what came of it. Get the data first: docs/data.md.
name: real-pneumonia
seed: 1
seeds: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]
rounds: 30

topology: {use: ring, twins: 8}
links: {timeout: 0}                # a sender learns at once that a twin is off
data: {use: npz, path: ../../shared/data/pneumoniamnist/pneumoniamnist.npz, size: 28, split: {use: dirichlet, alpha: 0.1, min_patients: 50}}
model: {use: "small_cnn.py:build", mean: [0.57], std: [0.17]}
training: {lr: 0.2, momentum: 0, decay: 0.93, batch: 16, steps: 5, seconds_per_sample: 0.1}   # FedAvg's best rate of 0.1, 0.2 and 0.4 with seeds 100 and 101
pace: {use: synchronous, deadline: 4}
evaluate: {every: 30}
previews: false
models: none

variants:                          # the scenario itself is plain gossip
  fedavg: &fedavg {method: fedavg, cloud: {wait: 4, deadline: 2}}
  fedavg-corrected: &corrected {<<: *fedavg, training: {drift_correction: 0.5}}
  exact: &exact {method: gossip_exact}
  # 30 % of the twins are off at any time; others are drawn every 10 s, which is about one round
  gossip-absent: &absent {incidents: [{kind: absences, share: 0.3, length: 10, until: 1000}]}
  fedavg-absent: {<<: [*fedavg, *absent]}
  fedavg-corrected-absent: {<<: [*corrected, *absent]}
  exact-absent: {<<: [*exact, *absent]}
  tree-absent: {<<: *absent, exchange: tree}
  fedavg-absent-16: {<<: [*fedavg, *absent], topology: &large {use: ring, twins: 16}, data: &few {split: {min_patients: 5}}}
  exact-absent-16: {<<: [*exact, *absent], topology: *large, data: *few}
  asynchronous: {pace: asynchronous}
  asynchronous-corrected: {pace: asynchronous, training: {drift_correction: 0.5}}
