# One box around the lungs of each radiograph, with the diagnosis as its class. Up to `evaluate`,
# this is the scenario that `p2pftl new` writes for these data.
name: radiographs-diagnosis
rounds: 8
topology: {use: ring, twins: 4}
data:
  use: coco_boxes
  path: ../data/covid_xray
  annotations: ../data/covid_xray/diagnosis.json
  classes: [covid, normal, other_pneumonia]
  size: 96
  broken: skip
  split: iid
  test: 0.2
  validation: 0.1
task: detection
model: timm/resnet18.a1_in1k
method: gossip_exact
training:
  {optimizer: adamw, lr: 0.002, weight_decay: 0.05, schedule: cosine, warmup: 1, batch: 12, epochs: 2,
   flip: true, reset_optimizer: false, drift_correction: 0}
compute: {precision: auto}
evaluate: {every: 10}

save_predictions: true
seeds: [1, 2, 3]
variants:
  starter: {}
  # To save time, the methods are compared with as many steps, but smaller images and batches.
  # The study tunes training.lr for local, pooled and fedavg.
  gossip: &short {data: {size: 64}, training: {epochs: 1, batch: 6}}
  single: {<<: *short, task: {use: detection, stages: 1}}
  local: {<<: *short, method: local}
  pooled: {<<: *short, method: pooled}
  fedavg: {<<: *short, method: fedavg}
