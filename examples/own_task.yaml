# The task of own_task.py. The keys besides `use` are its fields.
name: own-task
rounds: 6
seed: 7
topology: {use: ring, twins: 4}
data: {use: synthetic_ct, patients: 40, slices: 2}
task: {use: "own_task:TissueShare", width: 8}
training: {optimizer: adam, lr: 0.001, batch: 8, epochs: 25}
local_baseline: true
