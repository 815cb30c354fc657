# One box for each infected region of the COVID-19 radiographs. Up to `evaluate`,
# this is the scenario that `p2pftl new` writes for these data.
name: radiographs-infection
rounds: 8
topology: {use: ring, twins: 4}
data:
  use: coco_boxes
  path: ../data/covid_xray
  annotations: ../data/covid_xray/infection.json
  classes: [infection]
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
