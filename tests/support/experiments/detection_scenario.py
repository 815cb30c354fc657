"""A small detection scenario."""

SCENARIO = """
name: finding
seed: 1
rounds: 1
topology: {use: ring, twins: 2}
data:
  {use: synthetic_boxes, task: nodule, patients: 8, slices: 1, size: 64, test: 0.3, validation: 0.3}
task: {use: detection, channels: 8, hidden: 16}
training: {optimizer: adam, lr: 0.001, batch: 2}
device: {}
"""
