# Ways to transfer a pretrained backbone, on real lung CT (SARS-CoV-2 CT-scan, CC BY-NC-SA). Get the data first: docs/results/index.md.
# The set has no patient ids: runs of 8 neighbouring files of a class stay together.
# Small enough for a CPU: 112 pixels, and 30 steps per twin (five epochs) where the backbone is trained.
# No learning rate is tuned. `python -m benchmarks.transfer` tables all variants with their CPU time.
name: pretrained
seed: 1
rounds: 6

topology: {use: ring, twins: 4}

data:
  use: images
  manifest: $P2PFTL_DATA/sars_cov2_ct/manifest.csv
  block: 8
  split: iid
  test: 0.2

model: {use: timm/resnet18.a1_in1k, size: 112, embedding: all}
transfer: head
training: {optimizer: adamw, lr: 0.01, schedule: cosine, batch: 16, steps: 60, reset_optimizer: false}
evaluate: {every: 6}
models: none

variants:
  resnet18-scratch:
    model: {use: resnet18, weights: null, embedding: all}
    data: {size: 112}
    transfer: full
    training: {lr: 1.0e-3, steps: 5}
  resnet18-frozen: {}
  resnet18-lora: {transfer: lora, training: {lr: 1.0e-3, steps: 5}}
  resnet18-full: {transfer: full, training: {lr: 1.0e-3, steps: 5}}
  dinov2-frozen: {model: {use: facebook/dinov2-small, size: 112, embedding: all}}
  dinov2-lora:
    model: {use: facebook/dinov2-small, size: 112, embedding: all}
    transfer: lora
    training: {lr: 5.0e-4, steps: 5}
  dinov2-full:
    model: {use: facebook/dinov2-small, size: 112, embedding: all}
    transfer: full
    training: {lr: 3.0e-5, steps: 5}
  resnet18-frozen-224: {model: {size: 224}}
  resnet18-lda-224:
    model: {size: 224}
    method: gossip_lda
