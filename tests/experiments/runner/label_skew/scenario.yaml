# Eight unlike scanners, several of which have mostly one class.
name: label-skew
seed: 7
rounds: 12
topology: {use: exponential, twins: 8}
links: {latency: 0.1, bandwidth: 2.0e6, jitter: 0.02, loss: 0.01}
data: {use: synthetic_ct, task: opacity_type, patients: 300, slices: 2, split: {use: dirichlet, alpha: 0.3, min_patients: 10}, test: 0.3, left_out_sites: [ct-09]}
# A backbone trained in the run would depend on the processor's rounding, and so would the refusals.
model: {backbone: compact, weights: SYNTHETIC_CT_V2}
transfer: {use: head, standardise: false}
training: {lr: 0.3, decay: 0.9, batch: 8, steps: 8, loss: balanced, seconds_per_sample: 0.02}
evaluate: {every: 12}
models: none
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
