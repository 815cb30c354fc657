# The exchange of own_exchange.py on a line of twins, with an outage at one end.
name: own-exchange
seed: 1
rounds: 8
topology: {use: line, twins: 4}
exchange: {use: "own_exchange:RelaySum"}
incidents: [{kind: outage, twin: ct-04, at: 3, until: 6, unit: rounds}]

data: {use: synthetic_ct, task: opacity_type, patients: 60, slices: 1, split: iid, test: 0.4}
model: {backbone: compact, weights: SYNTHETIC_CT_V1, embedding: all}
transfer: head
training: {optimizer: adam, lr: 0.01, batch: 8, steps: 4}
