# Four hospitals tell which organs and lesions a CT slice shows. Each knows only some of the labels of its own
# slices; together their twins learn all of them.
name: multilabel
seed: 7
rounds: 6

topology: {use: ring, twins: 4}
data: {use: synthetic_slices, patients: 24, slices: 12, contoured: 0.5}
task: multilabel
training: {optimizer: adam, lr: 0.003, batch: 16, epochs: 2, shift: 4, flip: true}

local_baseline: true         # also run local-only training, and report the difference
