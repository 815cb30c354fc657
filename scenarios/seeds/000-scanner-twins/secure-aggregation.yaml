# What secure aggregation costs under dropouts: the gossip of faults.yaml, with and without it. Synthetic data.
# p2pftl compare scenarios/seeds/000-scanner-twins/secure-aggregation.yaml; docs/secure-aggregation.md says what came of it.
name: secagg
seed: 1
seeds: [1, 2, 3, 4, 5]
rounds: 12
source: {scenario: source.yaml}
topology: {use: exponential, twins: 8}
links: {latency: 0.1, bandwidth: 2.0e6, loss: 0.1, timeout: 0}   # 10 % of the messages are lost for good
incidents: [{kind: absences, share: 0.3, length: 6, until: 600}]   # 30 % of the twins are off; every 6 s others
aggregator: weighted_mean
data: {use: synthetic_ct, task: opacity_type, patients: 300, slices: 2, split: {use: dirichlet, alpha: 0.3, min_patients: 10}, test: 0.3, left_out_sites: [ct-09]}
model: {backbone: compact}
training: {lr: 0.3, decay: 0.9, batch: 8, steps: 8, loss: balanced, own_prior: true, seconds_per_sample: 0.02}   # the rate that fair.yaml finds for both
transfer: head
pace: {use: synchronous, deadline: 5}
evaluate: {every: 12}
previews: false

twins:
  ct-01: {vendor: SIEMENS, kernel: standard}
  ct-02: {vendor: SIEMENS, kernel: bone, dose: 1.5}
  ct-03: {vendor: GE, kernel: soft, slice_mm: 5}
  ct-04: {vendor: GE, kernel: standard, dose: 0.5}
  ct-05: {vendor: PHILIPS, kernel: standard, hu_offset: 4}
  ct-06: {vendor: PHILIPS, kernel: lung}
  ct-07: {vendor: TOSHIBA, kernel: soft, dose: 0.6}
  ct-08: {vendor: TOSHIBA, kernel: standard, slice_mm: 3}
  ct-09: {vendor: PHILIPS, kernel: soft, dose: 0.7, slice_mm: 3}   # has no twin

variants:                       # the scenario itself is plain gossip
  secure: {secure_aggregation: {k: 3}}
  local: {method: local}
  no-faults: &calm {incidents: [], links: {loss: 0}}
  no-faults-secure: {<<: *calm, secure_aggregation: {k: 3}}
