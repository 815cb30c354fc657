# Four hospitals segment five structures in CT volumes of the thorax. Each has contoured only some of them, and
# none has contoured all; together their twins learn to segment every structure.
name: segmentation
seed: 7
rounds: 12

topology: {use: ring, twins: 4}
data:
  use: synthetic_volumes
  patients: 24
  contours:                  # what a site did not contour is unknown there, not background
    ct-01: [lungs, lesions, heart]
    ct-02: [lungs, liver, spleen]
    ct-03: [lesions, heart, spleen]
    ct-04: [lungs, heart, liver]

task: {use: segmentation, patch: [64, 64]}
training: {optimizer: adam, lr: 0.015, batch: 4, steps: 25, reset_optimizer: false}
evaluate: {every: 3}

twins:                       # scanners differ: vendor, reconstruction kernel, dose, slice, calibration
  ct-01: {vendor: SIEMENS, kernel: standard}
  ct-02: {vendor: GE, kernel: soft, dose: 0.5}
  ct-03: {vendor: PHILIPS, kernel: bone, slice_mm: 3}
  ct-04: {vendor: TOSHIBA, kernel: standard, hu_offset: 8}

local_baseline: true         # also run local-only training, and report the difference
