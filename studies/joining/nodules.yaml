# Benign or malignant lung nodules at nine real scanner groups.
name: joining-nodules
rounds: 1
topology:
  use: ring
  names: [GE-LightSpeed16, GE-LightSpeedPlus, GE-LightSpeedPro16, GE-LightSpeedQXi, GE-LightSpeedUltra,
          GE-LightSpeedVCT, Philips, Siemens, Toshiba]
data: {use: images, manifest: ../data/lidc_nodules/manifest.csv, size: 64, split: scanner, validation: 0.1}
model: {use: timm/resnet18.a1_in1k, size: 112}
method: gossip_lda
exchange: {head: shared}   # the question is what one common model learns
