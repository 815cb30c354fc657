# Lung nodules in 1,135 CT slices of LUNA16, with one twin for each vendor. The task, model, method
# and training are those that `p2pftl new` writes for these data.
name: detection-nodules
rounds: 20
topology: {use: ring, names: [GE, Philips, Siemens, Toshiba]}
data:
  use: coco_boxes
  path: ../data/luna_boxes
  annotations: nodules.json   # written by the study: coco.json with every fifth patient as a test
  size: 352
  hu_window: [-300, 1400]   # so that the detector also reads the whole scans
  split: site
  validation: 0.1
task: detection
model: timm/resnet18.a1_in1k
method: gossip_exact
training:
  {optimizer: adamw, lr: 0.002, weight_decay: 0.05, schedule: cosine, warmup: 1, batch: 12, epochs: 2,
   flip: true, reset_optimizer: false, drift_correction: 0}
compute: {precision: auto}
evaluate: {every: 1000}
save_predictions: true
models: all

variants:
  gossip: {}
