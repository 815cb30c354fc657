# Gossip with the aggregator of own_aggregator.py.
name: own-aggregator
seed: 1
rounds: 6
topology: {use: ring, twins: 4}
data: {use: synthetic_ct, task: ggo, patients: 32, slices: 1, split: iid}
training: {optimizer: adam, lr: 0.005, decay: 0.85, batch: 8, epochs: 6, shift: 8, flip: true}
aggregator: {use: "own_aggregator:CentredClipping", radius: 3}
