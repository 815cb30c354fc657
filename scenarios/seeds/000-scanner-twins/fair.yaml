# Gossip and a server under equal conditions: the same start, images, loss, steps, links and number of tuning trials. Synthetic data.
# p2pftl compare scenarios/seeds/000-scanner-twins/fair.yaml --unit twins; docs/scanner-twins.md says what came of it.
name: fair
seed: 1
seeds: [1, 2, 3, 4, 5, 6, 7, 8]
rounds: 12
source: {scenario: source.yaml}
topology: {use: exponential, twins: 8}
links: {latency: 0.1, bandwidth: 2.0e6, jitter: 0.02, loss: 0.01}   # lost messages are sent again, as TCP does
data: {use: synthetic_ct, task: opacity_type, patients: 300, slices: 2, split: {use: dirichlet, alpha: 0.3, min_patients: 10}, test: 0.3, left_out_sites: [ct-09]}
model: {backbone: compact}
training: {lr: 0.1, decay: 0.9, batch: 8, steps: 8, loss: balanced, own_prior: true, seconds_per_sample: 0.02}
transfer: head                  # the layers below stay as the source task made them
knowledge: {use: lda, shrink: 0.1, towards: identity}
pace: {use: synchronous, deadline: 5}
evaluate: {every: 3}
previews: false

twins:
  ct-01: {vendor: SIEMENS, kernel: standard}
  ct-02: {vendor: SIEMENS, kernel: bone, dose: 1.5}
  ct-03: {vendor: GE, kernel: soft, slice_mm: 5}
  ct-04: {vendor: GE, kernel: standard, dose: 0.5, speed: 0.5}
  ct-05: {vendor: PHILIPS, kernel: standard, hu_offset: 4}
  ct-06: {vendor: PHILIPS, kernel: lung}
  ct-07: {vendor: TOSHIBA, kernel: soft, dose: 0.6}
  ct-08: {vendor: TOSHIBA, kernel: standard, slice_mm: 3, speed: 0.7}
  ct-09: {vendor: PHILIPS, kernel: soft, dose: 0.7, slice_mm: 3}   # has no twin

variants:                       # the scenario itself, gossip-lda, is gossip with a closed-form head (LDA)
  server: &server {method: fedavg, cloud: {wait: 10, deadline: 5}}
  fed3r: {<<: *server, method: fed3r, rounds: 1}
  local: {method: local}
  # a head that is trained
  gossip: {knowledge: null}
  fedavg: &fedavg {<<: *server, knowledge: null}
  fedavg-tuned: {<<: *fedavg, fine_tune: 3}
  fedavgm: {<<: *fedavg, method: fedavgm}
  fedadam: {<<: *fedavg, method: fedadam}
  scaffold: {<<: *server, method: scaffold}
  clustered: {<<: *fedavg, method: clustered}
  dpfl: {method: dpfl, knowledge: null, topology: &complete {use: complete, twins: 8}}
  dflmoe: &dflmoe {method: dflmoe, knowledge: {gate: linear}, topology: *complete}
  dflmoe-attention: {<<: *dflmoe, knowledge: experts}
  local-trained: {method: local, knowledge: null}
  # all layers are trained
  gossip-all: {transfer: &all {use: fixbn, after: 0}}
  server-all: {<<: *server, transfer: *all}
  # one epoch for the body, not the authors' five: about as many steps as the others have
  dfedpgp: &dfedpgp {method: dfedpgp, knowledge: null, transfer: {body_epochs: 1, head_lr_factor: 1}, partners: {use: epidemic, s: 5}, topology: *complete}
  dfedpgp-slow: {<<: *dfedpgp, transfer: {body_epochs: 1}}   # the head at a hundredth of the rate, as the authors have it

tune:
  trials: 4
  metric: loss                  # accuracy on so few validation patients is mostly chance
  values: {training.lr: [0.03, 0.1, 0.3, 0.6]}
  variants:
    gossip-lda: &shrink {training.lr: [0.1], knowledge.shrink: [0.003, 0.02, 0.1, 0.5]}   # on fixed layers the rate does not matter
    server: *shrink
    local: *shrink
    fed3r: {training.lr: [0.1], knowledge.penalty: [0.0001, 0.001, 0.01, 0.1]}
    fedavgm: {training.lr: [0.1, 0.3], cloud.momentum: [0.5, 0.9]}
    fedadam: {training.lr: [0.1, 0.3], cloud.lr: [0.03, 0.1]}
    clustered: {training.lr: [0.1, 0.3], cloud.gamma: [null, 0]}
    dpfl: {training.lr: [0.1, 0.3], gate.budget: [3, 7]}
    dflmoe: &gate {training.lr: [0.1, 0.3], knowledge.lr: [0.001, 0.01]}
    dflmoe-attention: *gate
    gossip-all: &rates {training.lr: [0.003, 0.01, 0.03, 0.1]}
    server-all: *rates
    dfedpgp: *rates
    dfedpgp-slow: *rates
