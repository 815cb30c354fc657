# The source task of private.yaml: a network is pretrained on a few other patients, who count as public.
name: private-source
rounds: 2
topology: {use: ring, twins: 1}
data: {use: synthetic_slices, targets: [heart, liver, spleen], patients: 20, slices: 8, size: 32}
task: multilabel
training: {optimizer: adam, lr: 0.003, batch: 16, epochs: 6, shift: 2}
