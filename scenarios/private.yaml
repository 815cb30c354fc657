# Three hospitals tell which organs a CT slice shows, and each spends at most epsilon 8 on any of its patients,
# with all their slices (docs/how-to/privacy.md). Afterwards: p2pftl audit RUN.
# It needs the extra `privacy`.
name: private
seed: 7
rounds: 6

topology: {use: complete, twins: 3}
data: {use: synthetic_slices, targets: [heart, liver], patients: 120, slices: 8, size: 32, test: 0.1, validation: 0.25}
task: multilabel
source: {scenario: private-source.yaml}
transfer: head               # the fewer numbers are trained, the less noise they get
training: {optimizer: adam, lr: 0.05, decay: 0.9, batch: 96, epochs: 2, reset_optimizer: false}

privacy:
  epsilon: 8                 # for the whole run; the noise of each twin is found from it
  delta: 1.0e-5
  clip: 1.0

variants:                    # p2pftl compare tells what it costs
  plain: {privacy: null}
