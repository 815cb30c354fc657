# Real chest CT slices of four vendors (54 files, CC BY 4.0): each vendor's scanner becomes a twin, and the twins learn
# to tell reconstruction kernels (bone, lung, standard) from the pictures, though no vendor has all of them. Two of the
# vendors have one patient each, so blocks of two neighbouring slices stand in for patients (`block: 2`): this shows that
# real files of four vendors run as they are; it is no evidence of accuracy. Get the data first: docs/results/index.md.
name: real-dicom
seed: 3
rounds: 10

topology: {use: complete, names: [ge, philips, siemens, toshiba]}
links: {latency: 0.1, bandwidth: 1.0e7}

data:
  use: dicom
  path: $P2PFTL_DATA/dicom_ct
  label: kernel_group
  block: 2
  size: 128
  split: {use: scanner, by: vendor, twins: {ge: GE, philips: PHILIPS, siemens: SIEMENS, toshiba: TOSHIBA}}
  test: 0.25

model: {backbone: squeezenet1_1_linear, weights: $P2PFTL_DATA/weights/squeezenet1_1-imagenet1k.safetensors}
training: {optimizer: adam, lr: 3.0e-4, batch: 8, epochs: 4}
local_baseline: true
