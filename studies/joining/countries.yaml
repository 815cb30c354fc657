# Benign or malignant breast lesions on ultrasound, from Egypt, Poland and Spain.
name: joining-countries
rounds: 1
topology: {use: complete, names: [cairo, poland, spain]}
data:
  use: images
  path: ../data/breast_us
  manifest: ../countries.csv   # the study writes it, with one patient for near copies
  size: 112
  split: site
  validation: 0.1
model: {use: timm/resnet18.a1_in1k, size: 112, embedding: stages}
method: gossip_lda

# The study tunes knowledge.shrink for local, training.lr for FedAvg, and cloud.after for
# clustered FL.
variants:
  local: {method: local, knowledge: {use: lda}}
  fedavg: &head
    method: fedavg
    knowledge: null
    rounds: 200
    training: {loss: balanced, batch: 64, epochs: 1, momentum: 0.9, lr: 0.05}
    evaluate: {every: 3}
    stop: {metric: loss, patience: 3, min_delta: 0.001}
  clustered:
    <<: *head
    method: clustered
    cloud: {use: clustered, gamma: 0}   # the default test for noise would prevent every split
  pooled: {method: pooled, knowledge: {use: lda}}
  gossip: {}
  # A private run divides the patients differently, and therefore has a local baseline of its own.
  private:
    data: &alone {per_patient: true}
    privacy: {epsilon: 3, randomness: seed, public: ../countries.safetensors}
    secure_aggregation: {k: 3}
  private-local: {data: *alone, method: local, knowledge: {use: lda}}
  # DP-SGD spreads the budget over a fixed number of rounds, and refuses a balanced loss.
  private-fedavg: &noisy
    data: *alone
    method: fedavg
    knowledge: null
    privacy: {epsilon: 3, randomness: seed}
    rounds: 10
    training: {batch: 64, epochs: 1, momentum: 0.9, lr: 0.05}
    evaluate: {every: 10}
  private-clustered:
    <<: *noisy
    method: clustered
    cloud: {use: clustered, gamma: 0}
