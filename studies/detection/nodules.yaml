# Lung nodules in 1,135 CT slices of LUNA16, with one twin for each vendor.
name: detection-nodules
seed: 1
rounds: 20
topology: {use: complete, twins: 4}   # GE, Philips, Siemens, Toshiba
data:
  use: coco_boxes
  path: ../data/luna_boxes
  annotations: nodules.json   # written by the study: coco.json with every fifth patient as a test
  size: 352
  split: site
  validation: 0.1
exchange: tree   # the mean of the twins, weighted by their images
task: detection
model: timm/resnet18.a1_in1k
training: {optimizer: adamw, lr: 0.002, weight_decay: 0.05, schedule: cosine, warmup: 1, batch: 12, flip: true, reset_optimizer: false}
evaluate: {every: 1000}
save_predictions: true

seeds: [1]
variants:
  pooled: {method: pooled}
  single: {method: pooled, task: {use: detection, stages: 1}}
  federated: {}
  drift: {training: {drift_correction: 0.5}}
  local: {method: local}
