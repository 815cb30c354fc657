# Eight members with a task each train the third stage of a ResNet-18, and merge it once.
# The study copies this file to the folder of each split, where it writes the tables.
name: universal
rounds: 1
topology: {use: ring, names: [malignancy, candidates, contrast, covid, cancer, pneumonia, organs, region]}
data:
  use: domains
  size: 64
  validation: 0.01
  domains:
    malignancy: {use: images, manifest: malignancy.csv, size: 64}
    candidates: {use: images, manifest: candidates.csv, size: 64}
    contrast: {use: images, manifest: contrast.csv, size: 64}
    covid: {use: images, manifest: covid.csv, size: 64}
    cancer: {use: images, manifest: cancer.csv, size: 64}
    pneumonia: {use: images, manifest: pneumonia.csv, size: 64}
    organs: {use: images, manifest: organs.csv, size: 64}
    region: {use: images, manifest: region.csv, size: 64}
model: {use: timm/resnet18.a1_in1k, size: 64, levels: 4}   # so that masked trains the third stage too
task: universal
method: gossip_universal
transfer: {use: shared_blocks, blocks: 2}
training: {optimizer: adam, lr: 0.003, batch: 24, steps: 40}
previews: false

# The study tunes training.lr for the baselines mean and masked.
variants:
  merged: {}
  local: {method: local}
  mean: {method: fedavg}
  masked: {method: pooled, knowledge: null, exchange: null, task: masked_images, training: {steps: 320}}
