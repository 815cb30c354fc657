# The network of own_network.py. The keys of `model` besides `use` are its arguments.
name: own-network
seed: 1
rounds: 8
topology: {use: ring, twins: 4}
data: {use: synthetic_ct, task: ggo, patients: 64, slices: 1, split: iid}
model: {use: "own_network:small_cnn", width: 12}
training: {optimizer: adam, lr: 0.003, batch: 8, epochs: 4, shift: 8, flip: true}
