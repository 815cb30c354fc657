# The nodules, but three scanners label something else. The study writes the table.
name: joining-unlike
seeds: [1]
rounds: 1
topology:
  use: ring
  names: [GE-LightSpeed16, GE-LightSpeedPlus, GE-LightSpeedPro16, GE-LightSpeedQXi, GE-LightSpeedUltra,
          GE-LightSpeedVCT, Philips, Siemens, Toshiba]
data: {use: images, path: ../data, manifest: ../unlike.csv, size: 64, split: scanner, validation: 0.1}
model: {use: timm/resnet18.a1_in1k, size: 112}
method: gossip_lda

variants:
  shared: {exchange: {head: shared}}
  chosen: {}
  local-0.6: {method: local, knowledge: {use: lda, shrink: 0.6}}
  local-0.9: {method: local, knowledge: {use: lda, shrink: 0.9}}
  local-0.97: {method: local, knowledge: {use: lda, shrink: 0.97}}
