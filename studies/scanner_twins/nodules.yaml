# Benign or malignant lung nodules at nine real scanner groups.
name: scanner-twins-nodules
rounds: 1
topology:
  use: ring
  names: [GE-LightSpeed16, GE-LightSpeedPlus, GE-LightSpeedPro16, GE-LightSpeedQXi, GE-LightSpeedUltra,
          GE-LightSpeedVCT, Philips, Siemens, Toshiba]
data: {use: images, manifest: ../data/lidc_nodules/manifest.csv, size: 64, split: scanner, validation: 0.1}
model: {use: timm/resnet18.a1_in1k, size: 112, embedding: stages}
method: gossip_lda
links: {latency: 0.1, bandwidth: 5.0e6}
training: {seconds_per_sample: 0.005}

# The study tunes knowledge.shrink for local, training.lr for the trained baselines, and
# cloud.after for clustered FL.
variants:
  gossip: {}
  pooled: {method: pooled, knowledge: {use: lda}}
  local: {method: local, knowledge: {use: lda}}
  private: {privacy: {epsilon: 3, randomness: seed, public: ../nodules.safetensors}, secure_aggregation: {k: 3}}
  fedavg: &head
    method: fedavg
    knowledge: null
    rounds: 200
    training: {loss: balanced, epochs: 1, momentum: 0.9, lr: 0.05}
    evaluate: {every: 3}
    stop: {metric: loss, patience: 3, min_delta: 0.001}
  clustered:
    <<: *head
    method: clustered
    cloud: {use: clustered, gamma: 0}   # the default test for noise would prevent every split
  scratch:
    <<: *head
    transfer: full
    training: {optimizer: adam, batch: 16, steps: 5, flip: true, loss: balanced}
    evaluate: {every: 5}
    model: {use: "lenet.py:build_for_crops", mean: [0.4], std: [0.3]}
  with-diameter: {model: {covariates: {diameter_mm: {range: [2, 40], log: true}}}}
