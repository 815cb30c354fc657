# Six CT-scanner twins learn to tell normal lung, ground glass and consolidation apart, each from its own few studies.
# They start from a network that was pretrained to tell normal from ill lung in other synthetic patients.
# There is no server: each twin talks to two neighbours, who pass on what they have heard.
# At first one link is slow and one twin is away: watch the column "learnt from" grow to six sites.
# `make run` and `p2pftl run quickstart` run this scenario.
name: quickstart
seed: 1
rounds: 4

topology: {use: ring, twins: 6}
links: {latency: 0.1, bandwidth: 2.0e6, jitter: 0.02}

data: {use: synthetic_ct, task: opacity_type, patients: 240, slices: 1, size: 128, test: 0.5}
model: {backbone: compact, weights: SYNTHETIC_CT_V2, embedding: all}   # installed with p2pftl

method: gossip_lda           # twins share class statistics, and each computes the classifier from them
pace: {use: synchronous, deadline: 3}
training: {seconds_per_sample: 0.01}   # simulated computing time

twins:                       # scanners differ: vendor, reconstruction kernel, dose, slice, calibration, computer
  ct-01: {vendor: SIEMENS, kernel: standard}
  ct-02: {vendor: SIEMENS, kernel: bone, dose: 1.5}
  ct-03: {vendor: GE, kernel: soft, slice_mm: 5}
  ct-04: {vendor: GE, kernel: standard, dose: 0.5}
  ct-05: {vendor: PHILIPS, kernel: standard, hu_offset: 1, speed: 0.7}
  ct-06: {vendor: TOSHIBA, kernel: lung}

device: {}                   # behind each twin a simulated scanner: phantom every morning, tube, service; here a single day

incidents:
  - {kind: slow_link, link: [ct-01, ct-02], at: 0, until: 3, factor: 15}   # too slow for the first round
  - {kind: outage, twin: ct-05, at: 0.1, until: 6}                         # before it has shared its statistics

local_baseline: true         # also run without any exchange, and report the difference
transfer_baseline: true      # also run from random weights, and report the difference
