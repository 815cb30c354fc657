# Three twins with unlike networks and unlike training. They cannot average parameters, so they gossip
# predictions on public images (here crops of synthetic CT), and distil from them.
name: unlike
seed: 1
rounds: 8

topology: {use: complete, twins: 3}
data: {use: synthetic_ct, task: consolidation, patients: 90, slices: 3}

method: fedmd
knowledge: {images: 200}
model: {use: compact, weights: SYNTHETIC_CT_V2}
training: {optimizer: adam, lr: 0.002, batch: 16, steps: 6, flip: true}

twins:
  ct-02:
    model: compact                # the same network, but from random weights
  ct-03:
    model: {use: "unlike_network.py:build", width: 8}
    training: {steps: 4, lr: 0.01}
    speed: 0.5

local_baseline: true
