# real-openkbp.yaml under the protocol of the other studies: the same number of tuning trials for every method, and site-6 left out of training.
# p2pftl compare scenarios/real-openkbp-tuned.yaml --baseline fedavg; docs/real-ct.md says what came of it. Get the data first: docs/data.md.
name: real-openkbp-tuned
seed: 1
seeds: [1, 2, 3]
rounds: 30

topology: {use: ring, names: &sites [site-1, site-2, site-3, site-4, site-5]}   # as many bytes as a server needs

data:
  use: volumes
  path: ../../shared/data/volumes/openkbp
  manifest: real-openkbp.csv
  structures: {brainstem: "1", spinal cord: "2", right parotid: "3", left parotid: "4", esophagus: "5", larynx: "6", mandible: "7"}
  spacing: [5, 5, 5]
  window: [1064, 400]              # the files hold HU + 1024
  split: site
  left_out_sites: [site-6]         # without it every organ is still contoured at two sites or more

task: {use: segmentation, dimensions: 3, balance: 0.5}
training: {optimizer: adam, lr: 0.01, decay: 0.93, batch: 2, steps: 5, reset_optimizer: false}
evaluate: {every: 30}

variants:                          # the scenario itself is gossip on the ring
  complete: {topology: {use: complete, names: *sites}}
  fedavg: {method: fedavg}
  exact: {method: gossip_exact}
  fedavg-corrected: {method: fedavg, training: {drift_correction: 0.5}}
  local: {method: local}

tune:
  trials: 3
  values: {training.lr: [0.003, 0.01, 0.03]}
