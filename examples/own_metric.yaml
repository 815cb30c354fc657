# Two metrics besides those of the task: one of own_metric.py, and one that comes with p2pftl.
name: own-metric
seed: 1
rounds: 6
topology: {use: ring, twins: 4}
data: {use: synthetic_ct, task: ggo, patients: 32, slices: 1, split: iid}
training: {optimizer: adam, lr: 0.005, decay: 0.85, batch: 8, epochs: 6, shift: 8, flip: true}
metrics: [{use: "own_metric:SensitivityAt", specificity: 0.8}, calibration_error]
