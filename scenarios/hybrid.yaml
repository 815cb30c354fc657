# Eight twins with plain gossip, and a cloud that helps at first and goes down for good half-way.
name: hybrid
seed: 7
rounds: 12

topology: {use: exponential, twins: 8}
links: {latency: 0.1, bandwidth: 2.0e6, jitter: 0.02, loss: 0.01}

data: {use: synthetic_ct, task: ggo, patients: 96, slices: 3, size: 128, split: {use: dirichlet, alpha: 2.0}, test: 0.2}
model: {backbone: compact}
training: {optimizer: adam, lr: 0.005, decay: 0.85, batch: 8, steps: 12, shift: 8, flip: true, seconds_per_sample: 0.02}

method: hybrid               # gossip plus a FedAvg server; try --method gossip, fedavg or local
pace: {use: synchronous, deadline: 3}
cloud: {every: 3, wait: 6, deadline: 4}

twins:                       # scanners differ: vendor, reconstruction kernel, dose, slice, calibration, computer
  ct-01: {vendor: SIEMENS, kernel: standard}
  ct-02: {vendor: SIEMENS, kernel: bone, dose: 1.5}
  ct-03: {vendor: GE, kernel: soft, slice_mm: 5}
  ct-04: {vendor: GE, kernel: standard, dose: 0.5}
  ct-05: {vendor: PHILIPS, kernel: standard, hu_offset: 4, speed: 0.7}
  ct-06: {vendor: PHILIPS, kernel: lung}
  ct-07: {vendor: TOSHIBA, kernel: soft, dose: 0.6}
  ct-08: {vendor: TOSHIBA, kernel: standard, slice_mm: 3}

device: {}                   # behind each twin a simulated scanner: phantom every morning, tube, service; here a single day

incidents:
  - {kind: outage, twin: cloud, at: 20}
  - {kind: outage, twin: ct-05, at: 5, until: 9}
  - {kind: slow_link, link: [ct-01, ct-02], at: 3, until: 15, factor: 10}

local_baseline: true         # also run local-only training, and report the difference
