# Four hospitals estimate which percentage of the lungs is affected, from a single CT slice.
name: regression
seed: 7
rounds: 10

topology: {use: ring, twins: 4}
data: {use: synthetic_slices, patients: 32, slices: 12, targets: [affected_lung]}
task: regression
training: {optimizer: adam, lr: 0.003, batch: 16, epochs: 3, shift: 4, flip: true}

local_baseline: true         # also run local-only training, and report the difference
