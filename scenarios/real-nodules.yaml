# Benign or malignant lung nodules (LIDC-IDRI, CC BY 3.0): one twin for each of nine real scanner groups.
# It downloads ResNet-18, and needs the extra `data`. Get the data first: docs/how-to/lidc.md.
name: real-nodules
seed: 1
rounds: 3

topology:
  use: ring
  names: [GE-LightSpeed16, GE-LightSpeedPlus, GE-LightSpeedPro16, GE-LightSpeedQXi, GE-LightSpeedUltra,
          GE-LightSpeedVCT, Philips, Siemens, Toshiba]

data:
  use: images
  manifest: $P2PFTL_DATA/lidc_nodules/manifest.csv
  size: 64
  split: scanner

model: {use: timm/resnet18.a1_in1k, size: 112}
method: gossip_lda
evaluate: {positive_class: malignant}
local_baseline: true
