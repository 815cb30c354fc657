# Stage 1 of quick.yaml: one site learns to tell consolidation from normal lung on synthetic CT.
# Another task than stage 2 (ground glass), and other patients: its seed follows from stage 2's and is another one.
name: stage-1
rounds: 6
topology: {use: ring, twins: 1}
data: {use: synthetic_ct, task: consolidation, patients: 120, slices: 2}
training: {lr: 0.1, batch: 8, epochs: 2, shift: 8, flip: true}
evaluate: {every: 6}
