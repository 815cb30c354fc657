# COVID-19 on real lung CT, at six sites that are drawn at random.
name: scanner-twins-slices
rounds: 1
topology: {use: ring, twins: 6}
data: {use: images, path: ../data/sars_cov2_ct, size: 224, block: 8, validation: 0.1}
model: {use: timm/resnet18.a1_in1k, size: 224, embedding: stages}
method: gossip_lda
links: {latency: 0.1, bandwidth: 5.0e6}
training: {seconds_per_sample: 0.005}

# The study tunes knowledge.shrink for local, training.lr for the trained baselines, and
# cloud.after for clustered FL.
variants:
  gossip: {}
  pooled: {method: pooled, knowledge: {use: lda}}
  local: {method: local, knowledge: {use: lda}}
  private:                      # privacy needs named patients, so a table names the same blocks
    privacy: {epsilon: 3, randomness: seed, public: ../slices.safetensors}
    secure_aggregation: {k: 3}
    data: {block: null, manifest: ../slices.csv}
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
    data: {size: 32}
    model: {use: "lenet.py:build", mean: [0.4], std: [0.3]}
    stop: {metric: loss, patience: 10, min_delta: 0.001}   # its loss stalls for the first 20 rounds
