# Pneumonia on real chest radiographs: eight twins with label skew. The study sets `attacks`, and
# tunes `training.lr`.
name: attacks
seeds: [1, 2, 3, 4, 5]
rounds: 20
topology: {use: exponential, twins: 8}
data: {use: npz, path: ../data/pneumoniamnist/pneumoniamnist.npz, size: 28, split: {use: dirichlet, alpha: 0.5, min_patients: 50}}
model: {use: "small_cnn.py:build", mean: [0.57], std: [0.17]}
training: {lr: 0.2, momentum: 0, decay: 0.93, batch: 16, steps: 5, loss: balanced}
evaluate: {every: 20}
save_predictions: true          # all seeds share the test set, so intervals resample it
models: none
previews: false

variants:
  unprotected: {update_filter: false}
  gossip: {}
  gossip-robust: {method: gossip_robust}
