# The functions of own_functions.py.
name: own-functions
seed: 1
rounds: 6
topology: {use: ring, twins: 4}
data: {use: synthetic_ct, task: ggo, patients: 64, slices: 1, split: iid}
training: {lr: 0.1, batch: 8, epochs: 4, loss: "own_functions:focal", augment: "own_functions:add_noise"}
metrics: ["own_functions:kappa"]
