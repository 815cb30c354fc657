# A cascade against a single stage: two hospitals under gossip and a third that is left out, nodules in axial CT of 256 pixels. Synthetic data.
# p2pftl compare scenarios/seeds/001-device-twin/full.yaml; docs/detection.md says what came of it.
name: device-twin-full
seed: 1
seeds: [1, 2, 3]
rounds: 8
topology: {use: ring, twins: 2}
data: {use: synthetic_boxes, task: nodule, patients: 210, slices: 2, size: 256, test: 0.25, validation: 0.15, left_out_sites: [ct-03]}   # half of them healthy
task: {use: detection, stages: 3, fine: true, proposals: 128, sampled: 64}
training: {optimizer: adam, lr: 0.001, decay: 0.9, batch: 2, flip: true, shift: 16, reset_optimizer: false}
evaluate: {every: 8}
device: {day_s: 1}
twins:
  ct-02: {vendor: GE, kernel: soft}
  ct-03: {vendor: PHILIPS, dose: 0.5}
tune: {trials: 2, values: {training.lr: [0.0005, 0.001]}}
variants:
  single: {task: {stages: 1}}                       # Faster R-CNN with a feature pyramid
