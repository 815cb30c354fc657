# Pneumonia on real chest radiographs: four twins with and without DP-SGD.
name: privacy
seeds: [1, 2, 3, 4, 5]
rounds: 8
topology: {use: ring, twins: 4}
data: {use: npz, path: ../data/pneumoniamnist/pneumoniamnist.npz, size: 28, split: iid}
model: {use: "small_cnn.py:build", mean: [0.57], std: [0.17]}
training: {optimizer: adam, lr: 0.01, decay: 0.85, batch: 128, reset_optimizer: false}
evaluate: {every: 8}
save_predictions: true          # all seeds share the test set, so intervals resample it
models: none
previews: false

variants:
  plain: {}
  epsilon-8: {privacy: {epsilon: 8, randomness: seed}}
  epsilon-1: {privacy: {epsilon: 1, randomness: seed}}

tune: {trials: 5, values: {training.lr: [0.003, 0.01, 0.03, 0.1, 0.3]}}
