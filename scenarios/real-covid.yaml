# Real lung CT (SARS-CoV-2 CT-scan, CC BY-NC-SA): six twins, label-skewed shards, ImageNet features, gossip only.
# The set has no patient ids: runs of 8 neighbouring files of a class stay together, so that neighbouring
# slices, which can be of one patient, never stand on both sides of a split. Get the data first: docs/results/index.md.
name: real-covid
seed: 1
rounds: 20

topology: {use: ring, twins: 6}
links: {latency: 0.2, bandwidth: 5.0e6}

data:
  use: images
  manifest: $P2PFTL_DATA/sars_cov2_ct/manifest.csv
  size: 128
  block: 8
  split: {use: dirichlet, alpha: 0.5}
  test: 0.25

model: {backbone: squeezenet1_1_linear, weights: $P2PFTL_DATA/weights/squeezenet1_1-imagenet1k.safetensors}
training: {optimizer: adam, lr: 1.0e-4, batch: 16, epochs: 1}
transfer: full
evaluate: {every: 2}
local_baseline: true
