# The algorithm of ditto.py with a server, and for `p2pftl compare` two alternatives.
name: ditto
seed: 1
rounds: 6
method: fedavg
topology: {use: ring, twins: 4}
data: {use: synthetic_ct, task: ggo, patients: 32, slices: 1, split: iid}
training: {optimizer: adam, lr: 0.005, decay: 0.85, batch: 8, epochs: 6, shift: 8, flip: true}
algorithm: {use: "ditto:Ditto", strength: 0.1}
variants:
  fedavg: {algorithm: null}
  serverless: {method: gossip}
