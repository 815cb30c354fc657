# Benign or malignant lung nodules, at one site for each vendor's soft and sharp kernels.
# The study writes the manifest, and a partition table for each fold.
name: kernels-nodules
rounds: 1
topology:
  use: ring
  names: [GE-soft, GE-sharp, Philips-soft, Philips-sharp, Siemens-soft, Siemens-sharp, Toshiba-soft]
data: {use: images, path: ../data/lidc_nodules, manifest: ../nodules.csv, size: 64}
model: {use: timm/resnet18.a1_in1k, size: 112, embedding: stages}
method: gossip_lda
previews: false
save_predictions: true

# The study sets training.rescan, and tunes training.lr and cloud.after.
variants:
  gossip: {}
  shared: {exchange: {use: records, head: shared}}
  fedavg: &head
    method: fedavg
    knowledge: null
    rounds: 30
    stop: null
    training: {loss: cross_entropy, epochs: 1, momentum: 0.9, lr: 0.05}
    evaluate: {every: 30}
  balanced: &balanced
    <<: *head
    training: {loss: balanced, epochs: 1, momentum: 0.9, lr: 0.05}
  clustered:
    <<: *balanced
    method: clustered
    cloud: {use: clustered, gamma: 0}   # the default test for noise would prevent every split
