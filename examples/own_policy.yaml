# Gossip with the partner policy of own_policy.py: one neighbour a round, in turn.
name: own-policy
seed: 1
rounds: 6
topology: {use: complete, twins: 4}
data: {use: synthetic_ct, task: ggo, patients: 32, slices: 1, split: iid}
training: {optimizer: adam, lr: 0.005, decay: 0.85, batch: 8, epochs: 6, shift: 8, flip: true}
partners: {use: "own_policy:InTurn", k: 1}
