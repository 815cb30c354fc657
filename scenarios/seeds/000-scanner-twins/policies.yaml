# Other ways to pass on what was learnt, in the place of averaging or beside it. None is tuned. Synthetic data.
# p2pftl compare scenarios/seeds/000-scanner-twins/policies.yaml
name: scanner-twins-policies
seed: 1
seeds: [1, 2, 3, 4, 5]
rounds: 20
source: {scenario: source.yaml}
topology: {use: exponential, twins: 8}
links: {latency: 0.1, bandwidth: 2.0e6, jitter: 0.02, loss: 0.01}
data: {use: synthetic_ct, task: opacity_type, patients: 180, slices: 2, split: {use: dirichlet, alpha: 0.3}, test: 0.25}
model: {backbone: compact}
training: {lr: 0.1, decay: 0.93, batch: 8, shift: 8, flip: true, loss: balanced, seconds_per_sample: 0.02}
transfer: {use: fixbn, after: 0}
knowledge: {use: lda, shrink: 0.1, towards: identity}
pace: {use: synchronous, deadline: 5}
evaluate: {every: 2}
previews: false

twins:                       # one computer is slow, one slower
  ct-01: {vendor: SIEMENS, kernel: standard}
  ct-02: {vendor: SIEMENS, kernel: bone, dose: 1.5}
  ct-03: {vendor: GE, kernel: soft, slice_mm: 5}
  ct-04: {vendor: GE, kernel: standard, dose: 0.5, speed: 0.5}
  ct-05: {vendor: PHILIPS, kernel: standard, hu_offset: 4}
  ct-06: {vendor: PHILIPS, kernel: lung}
  ct-07: {vendor: TOSHIBA, kernel: soft, dose: 0.6}
  ct-08: {vendor: TOSHIBA, kernel: standard, slice_mm: 3, speed: 0.7}

incidents:
  - {kind: slow_link, link: [ct-01, ct-02], at: 5, until: 20, factor: 10}
  - {kind: outage, twin: ct-05, at: 8, until: 14}

variants:
  distil: {knowledge: distil}
  features: {knowledge: {use: distil, weight: 0, features: 1}}                          # feature distillation alone
  mutual: {method: def_kt}
  similar: {method: kd_pdfl}
  prototypes: {method: fedproto, knowledge: {share_model: true}}
  proxy: {method: proxyfl}
  brain-torrent: {method: braintorrent, knowledge: null, topology: {use: complete, twins: 8}}
  adapters: {model: {adapters: 16}, transfer: adapters}
  swarm-leader: {method: swarm_leader, knowledge: null, cloud: {wait: 10, deadline: 5}}
