# Benign or malignant lung nodules at 18 sites in three hidden groups. choice.py writes the images and the
# manifests, tunes training.lr for each variant, and sets the topology.
name: choice
rounds: 30
topology: {use: complete, twins: 18}
links: {latency: 0.01, bandwidth: 5.0e6}
data: {use: images, path: ../views, manifest: ../views/sites.csv, size: 64, split: site, validation: 0}
model: {use: timm/resnet18.a1_in1k, size: 64}
transfer: head
training: {loss: cross_entropy, steps: 5, momentum: 0, weight_decay: 0.1, seconds_per_sample: 0.005}
evaluate: {every: 1000, lead: own}
save_predictions: true
previews: false
models: none
checkpoint: {every: 1000, seconds: null}

variants:
  fedavg: {method: fedavg}
  clustered: {method: clustered}
  lda: {method: gossip_lda, rounds: 1}
  random: {method: gossip, partners: {use: random, k: 2, directed: true}}
  fastest: {method: gossip, partners: fastest}
  evidence: {method: gossip, partners: evidence}
  groups: {method: gossip}
  local: {method: local}
