# COVID-19 on real lung CT, at six sites that are drawn at random.
name: scanner-twins-slices
rounds: 1
topology: {use: ring, twins: 6}
data: {use: images, path: ../data/sars_cov2_ct, size: 224, block: 8, validation: 0.1}
model: {use: timm/resnet18.a1_in1k, size: 224, embedding: all, levels: 4}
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
  epsilon-1: {privacy: {epsilon: 1, public: ../slices.safetensors}, secure_aggregation: {k: 3}}
  epsilon-3: {privacy: {epsilon: 3, public: ../slices.safetensors}, secure_aggregation: {k: 3}}
  epsilon-8: {privacy: {epsilon: 8, public: ../slices.safetensors}, secure_aggregation: {k: 3}}
  fedavg_0.1: &head
    method: fedavg
    knowledge: null
    rounds: 200
    training: {lr: 0.1, loss: balanced}
    evaluate: {every: 3}
    stop: {metric: loss, patience: 3, min_delta: 0.001}
  fedavg_0.01: {<<: *head, training: {lr: 0.01, loss: balanced}}
  fedavg_0.03: {<<: *head, training: {lr: 0.03, loss: balanced}}
  clustered_0.1: {<<: *head, method: clustered}
  clustered_0.01: {<<: *head, method: clustered, training: {lr: 0.01, loss: balanced}}
  clustered_0.03: {<<: *head, method: clustered, training: {lr: 0.03, loss: balanced}}
  scratch_0.001: &scratch
    <<: *head
    transfer: full
    data: {size: 32}
    model: {use: "lenet.py:build", mean: [0.4], std: [0.3]}
    training: &adam {optimizer: adam, lr: 0.001, batch: 16, steps: 5, flip: true, loss: balanced}
    evaluate: {every: 5}
    stop: {metric: loss, patience: 10, min_delta: 0.001}   # its loss stalls for the first 20 rounds
  scratch_0.003: {<<: *scratch, training: {<<: *adam, lr: 0.003}}
  scratch_0.01: {<<: *scratch, training: {<<: *adam, lr: 0.01}}
