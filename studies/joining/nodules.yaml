# Benign or malignant lung nodules at nine real scanner groups.
name: joining-nodules
seeds: [1]
rounds: 1
topology:
  use: ring
  names: [GE-LightSpeed16, GE-LightSpeedPlus, GE-LightSpeedPro16, GE-LightSpeedQXi, GE-LightSpeedUltra,
          GE-LightSpeedVCT, Philips, Siemens, Toshiba]
data: {use: images, manifest: ../data/lidc_nodules/manifest.csv, size: 64, split: scanner, validation: 0.1}
model: {use: timm/resnet18.a1_in1k, size: 64, crop: 0.5, levels: 4}
method: gossip_lda

variants:
  shared: {exchange: {head: shared}}
  chosen: {}
  local-0.9: {method: local, knowledge: {use: lda, shrink: 0.9}}
  local-0.3: {method: local, knowledge: {use: lda, shrink: 0.3}}
  diameter: {model: {covariates: {diameter_mm: {range: [3, 40], log: true}}}, exchange: {head: shared}}
  fedavg:
    method: fedavg
    knowledge: null
    rounds: 200
    training: {loss: balanced}
    evaluate: {every: 5}
    stop: {metric: loss, patience: 3, min_delta: 0.001}
