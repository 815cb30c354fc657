# Large findings on 36 chest radiographs. One coarse box encloses all opacities of a kind.
name: detection-radiographs
seed: 1
rounds: 10
method: pooled
topology: {use: complete, twins: 2}
data:
  use: coco_boxes
  path: ../data/xray_boxes/images
  annotations: ../data/xray_boxes/annotations_coco.json
  classes: [Consolidation, Ground Glass Opacities, Cardiomediastinum, Left Lung, Right Lung]
  size: 128
  test: 0.3
  validation: 0.1
task: detection
model: timm/resnet18.a1_in1k
training: {optimizer: adamw, lr: 0.002, weight_decay: 0.05, schedule: cosine, warmup: 1, batch: 4, steps: 20, reset_optimizer: false}
evaluate: {every: 1000}
save_predictions: true
