# Four hospitals look for nodules with a Cascade R-CNN, and a scanner behind each of them is watched.
# The data are synthetic. See docs/how-to/detect.md.
# It needs the extra `data`.
name: detection
seed: 1
rounds: 8
topology: {use: ring, twins: 4}
data:
  use: synthetic_boxes                       # synthetic
  task: nodule
  patients: 120                            # half of them healthy
  slices: 2
  size: 256
task: {use: detection, stages: 3}   # stages: 1 is the single-stage baseline
model: compact                             # the backbone; for real images use timm/resnet18.a1_in1k
training: {optimizer: adamw, lr: 0.003, schedule: cosine, batch: 8, steps: 20, flip: true, reset_optimizer: false, seconds_per_sample: 0.02}
evaluate: {every: 4}
twins:
  ct-02: {vendor: GE, kernel: soft}
  ct-03: {vendor: PHILIPS, dose: 0.5}
device: {day_s: 1}                         # a device day is one virtual second, a round lasts about three and a half
incidents:
  - {kind: hu_drift, twin: ct-03, at: 5, rate: 2}   # 2 HU a day: its phantom fails, and its updates are withheld until it is serviced
