# Benign or malignant lung nodules at nine real scanners. The study runs this
# as it is, and with privacy and a secure sum.
name: privacy-nodules
seed: 1
rounds: 1
topology:
  use: ring
  names: [GE-LightSpeed16, GE-LightSpeedPlus, GE-LightSpeedPro16, GE-LightSpeedQXi, GE-LightSpeedUltra,
          GE-LightSpeedVCT, Philips, Siemens, Toshiba]
data: {use: images, manifest: ../data/lidc_nodules/manifest.csv, size: 64, split: scanner, per_patient: true}
model: {use: timm/resnet18.a1_in1k, size: 112, embedding: centre}   # 512 features
method: gossip_lda
previews: false
