# What faults cost gossip and FedAvg: absent twins, a server that fails, cut links. These two as in fair.yaml. Synthetic data.
# p2pftl compare scenarios/seeds/000-scanner-twins/faults.yaml; docs/faults.md says what came of it.
name: faults
seed: 1
seeds: [1, 2, 3, 4, 5, 6, 7, 8]
rounds: 12
source: {scenario: source.yaml}
topology: {use: exponential, twins: 8}
links: {latency: 0.1, bandwidth: 2.0e6}
data: {use: synthetic_ct, task: opacity_type, patients: 300, slices: 2, split: {use: dirichlet, alpha: 0.3, min_patients: 10}, test: 0.3, left_out_sites: [ct-09]}
model: {backbone: compact}
training: {lr: 0.3, decay: 0.9, batch: 8, steps: 8, loss: balanced, own_prior: true, seconds_per_sample: 0.02}   # the rate that fair.yaml finds for both
transfer: head
pace: {use: synchronous, deadline: 5}
evaluate: {every: 3}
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

variants:                       # the scenario itself is gossip without faults
  fedavg: &fedavg {method: fedavg, cloud: {wait: 10, deadline: 5}}
  # per cent of the twins are off at any time; every 6 s others are drawn
  gossip-absent-30: {incidents: &some [{kind: absences, share: 0.3, length: 6, until: 300}]}
  fedavg-absent-30: {<<: *fedavg, incidents: *some}
  gossip-absent-50: {incidents: &half [{kind: absences, share: 0.5, length: 6, until: 300}]}
  fedavg-absent-50: {<<: *fedavg, incidents: *half}
  # per cent of the rounds, at the end, are without the server; a round takes 1.48 s
  fedavg-outage-50: {<<: *fedavg, incidents: [{kind: outage, twin: cloud, at: 9.0}]}
  fedavg-outage-75: {<<: *fedavg, incidents: [{kind: outage, twin: cloud, at: 4.6}]}
  # so many links are cut
  gossip-cut-1: {incidents: [{kind: cut_link, link: [ct-01, ct-02], at: 0}]}
  fedavg-cut-1: {<<: *fedavg, incidents: [{kind: cut_link, link: [ct-01, cloud], at: 0}]}
  gossip-cut-4:
    incidents:
      - {kind: cut_link, link: [ct-01, ct-02], at: 0}
      - {kind: cut_link, link: [ct-03, ct-04], at: 0}
      - {kind: cut_link, link: [ct-05, ct-06], at: 0}
      - {kind: cut_link, link: [ct-07, ct-08], at: 0}
  fedavg-cut-4:
    <<: *fedavg
    incidents:
      - {kind: cut_link, link: [ct-01, cloud], at: 0}
      - {kind: cut_link, link: [ct-03, cloud], at: 0}
      - {kind: cut_link, link: [ct-05, cloud], at: 0}
      - {kind: cut_link, link: [ct-07, cloud], at: 0}
