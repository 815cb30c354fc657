# The source task: consolidation against normal lung.
name: label-skew-source
rounds: 10
method: pooled
topology: {use: complete, twins: 2}
data: {use: synthetic_ct, task: consolidation, patients: 120, slices: 2, test: 0.2}
training: {lr: 0.1, decay: 0.85, batch: 8, shift: 8, flip: true}
