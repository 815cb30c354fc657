# Real chest radiographs (COVID-19 image data collection, boxes by General Blockchain), patients left out in four folds, two twins under gossip.
# One coarse box encloses all of a class in an image, 36 images of 29 patients: it shows that the path works, and no more. Data: docs/data.md.
#   p2pftl sweep scenarios/seeds/001-device-twin/real-xray.yaml --grid data.fold=1,2,3,4
name: device-twin-real-xray
seed: 1
seeds: [1]
rounds: 4
topology: {use: ring, twins: 2}
data:
  use: coco_boxes
  path: ../../../../shared/data/xray_boxes/images
  annotations: ../../../../shared/data/xray_boxes/annotations_coco.json
  classes: [Consolidation, Ground Glass Opacities]
  size: 192
  folds: 4
  validation: 0.1
task: {use: detection, backbone: squeezenet1_1, weights: ../../../../shared/data/weights/squeezenet1_1-imagenet1k.safetensors, anchor: 6, proposals: 64, sampled: 32}
training: {optimizer: adam, lr: 0.0005, batch: 2, epochs: 2, flip: true, shift: 12, reset_optimizer: false}
evaluate: {every: 2}
