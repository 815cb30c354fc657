# Trains the weights SYNTHETIC_CT_V2: any opacity against normal lung, with all four built-in kernels.
# Run it with: python -m tests.learning.networks.compact_ct
name: compact-ct
seed: 1001
rounds: 12
topology: {use: ring, twins: 1}
data: {use: "patients.py:ReservedPatients", task: opacity, patients: 400, slices: 2, size: 128, test: 0.1}
model: {backbone: compact}
training: {optimizer: adam, lr: 0.004, schedule: cosine, batch: 16, steps: 100, shift: 8, flip: true, reset_optimizer: false}
previews: false
evaluate: {every: 4}
