# Sixteen twins, one partner each per round, no symmetry and no coordinator: push-sum averaging on the one-peer
# exponential graph, where four rounds of mixing give the exact mean. A late joiner, a leaver, a partition that heals.
name: push-sum
seed: 5
rounds: 16

topology: {use: one_peer_exponential, twins: 16}
links: {latency: 0.1, bandwidth: 1.0e7, loss: 0.02}

data: {use: synthetic_ct, task: consolidation, patients: 240, slices: 3, split: {use: quantity, skew: 0.5}}
training: {optimizer: adam, lr: 0.005, decay: 0.85, batch: 8, steps: 8, shift: 8, flip: true, seconds_per_sample: 0.02}

aggregator: push_sum
codec: dense
pace: {use: synchronous, deadline: 3}
twins_per_actor: auto

incidents:
  - {kind: join, twin: ct-16, at: 4}
  - {kind: partition, groups: [[ct-01, ct-02, ct-03, ct-04, ct-05, ct-06, ct-07, ct-08]], at: 8, until: 16}
  - {kind: leave, twin: ct-02, at: 30}

local_baseline: true
