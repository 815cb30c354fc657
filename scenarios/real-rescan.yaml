# Unlike scanners on real images: lung nodules (LIDC-IDRI, CC BY 3.0) are assigned to six twins at random, and five of them
# rescan their patients with another kernel, dose or calibration. See docs/how-to/rescan.md.
# It downloads ResNet-18, and needs the extra `data`. Get the data first: docs/how-to/lidc.md.
name: real-rescan
seed: 1
rounds: 3

topology: {use: ring, twins: 6}

data:
  use: images
  manifest: $P2PFTL_DATA/lidc_nodules/manifest.csv
  size: 64
  hu_window: [-300, 1400]      # the pictures show -1000 to 400 HU
  pixel_mm: 0.7                # typical of these scans
  original_kernel: standard    # assumed where the table's column `kernel` names no known one

twins:                         # ct-01 keeps the stored images
  ct-02: {kernel: soft}
  ct-03: {kernel: bone}
  ct-04: {dose: 0.25}
  ct-05: {hu_offset: 40}
  ct-06: {kernel: lung, dose: 0.5}

model: {use: timm/resnet18.a1_in1k, size: 112}
method: gossip_lda
evaluate: {positive_class: malignant}
local_baseline: true
