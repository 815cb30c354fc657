# Two hospitals look for nodules under gossip, cascade against single stages, and with the gate of the device twin open. Synthetic data.
#   p2pftl compare scenarios/seeds/001-device-twin/quick.yaml --target map_50=0.3
# Two seeds, small images and few of them: this shows that all of it runs, and decides nothing. full.yaml is for that. See README.md beside this file.
name: device-twin-quick
seed: 1
rounds: 8
topology: {use: ring, twins: 2}
data: {use: synthetic_boxes, task: nodule, patients: 72, slices: 2, size: 128, validation: 0.1}   # half of them healthy
task: {use: detection, stages: 3, fine: true, anchor: 2, hidden: 128, proposals: 64, sampled: 32}
training: {optimizer: adam, lr: 0.001, batch: 2, flip: true, shift: 8, reset_optimizer: false}
evaluate: {every: 2}
device: {day_s: 1}                                  # a device day is one virtual second
twins:
  ct-02: {vendor: GE, kernel: soft}
incidents:
  - {kind: hu_drift, twin: ct-02, at: 4, rate: 4}   # its phantom fails, and its updates are withheld until it is serviced
variants:
  single: {task: {stages: 1}}                       # Faster R-CNN with a feature pyramid
  strict: {task: {stages: 1, iou: 0.7}}
  heard: {device: {quarantine: false}}              # gate open: the updates of the drifting scanner's twin go all the same
seeds: [1, 2]
