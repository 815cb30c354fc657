# Benign or malignant lung nodules at nine real scanner groups.
name: scanner-twins-nodules
rounds: 1
topology:
  use: ring
  names: [GE-LightSpeed16, GE-LightSpeedPlus, GE-LightSpeedPro16, GE-LightSpeedQXi, GE-LightSpeedUltra,
          GE-LightSpeedVCT, Philips, Siemens, Toshiba]
data: {use: images, manifest: ../data/lidc_nodules/manifest.csv, size: 64, split: scanner, validation: 0.1}
model: {use: timm/resnet18.a1_in1k, size: 64, crop: 0.5, embedding: all, levels: 4}
method: gossip_lda
links: {latency: 0.1, bandwidth: 5.0e6}
training: {seconds_per_sample: 0.005}

# Of the variants NAME_SETTING, the study keeps the best.
variants:
  gossip: {}
  pooled: {method: pooled, knowledge: lda}
  local_0.3: {method: local, knowledge: {use: lda, shrink: 0.3}}
  local_0.6: {method: local, knowledge: {use: lda, shrink: 0.6}}
  local_0.9: {method: local, knowledge: {use: lda, shrink: 0.9}}
  epsilon-1: {privacy: {epsilon: 1, public: ../nodules.safetensors}, secure_aggregation: {k: 3}}
  epsilon-3: {privacy: {epsilon: 3, public: ../nodules.safetensors}, secure_aggregation: {k: 3}}
  epsilon-8: {privacy: {epsilon: 8, public: ../nodules.safetensors}, secure_aggregation: {k: 3}}
  fedavg_0.003: &head
    method: fedavg
    knowledge: null
    rounds: 200
    training: {lr: 0.003, loss: balanced}
    evaluate: {every: 3}
    stop: {metric: loss, patience: 3, min_delta: 0.001}
  fedavg_0.01: {<<: *head, training: {lr: 0.01, loss: balanced}}
  fedavg_0.03: {<<: *head, training: {lr: 0.03, loss: balanced}}
  clustered_0.003: {<<: *head, method: clustered}
  clustered_0.01: {<<: *head, method: clustered, training: {lr: 0.01, loss: balanced}}
  clustered_0.03: {<<: *head, method: clustered, training: {lr: 0.03, loss: balanced}}
  scratch_0.001: &scratch
    <<: *head
    transfer: full
    model: {use: "lenet.py:build_for_crops", mean: [0.4], std: [0.3]}
    training: &adam {optimizer: adam, lr: 0.001, batch: 16, steps: 5, flip: true, loss: balanced}
    evaluate: {every: 5}
  scratch_0.003: {<<: *scratch, training: {<<: *adam, lr: 0.003}}
  scratch_0.01: {<<: *scratch, training: {<<: *adam, lr: 0.01}}
  with-diameter: {model: {covariates: {diameter_mm: {range: [3, 40], log: true}}}}
