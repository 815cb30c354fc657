# The algorithm of feddyn.py with a server, and for `p2pftl compare` two alternatives.
name: feddyn
seed: 1
rounds: 6
method: fedavg
topology: {use: ring, twins: 4}
data: {use: synthetic_ct, task: ggo, patients: 32, slices: 1, split: iid}
training: {optimizer: adam, lr: 0.005, decay: 0.85, batch: 8, epochs: 6, shift: 8, flip: true}
algorithm: {use: "feddyn:FedDyn", alpha: 0.1}
variants:
  fedavg: {algorithm: null}
  serverless: {method: gossip}
