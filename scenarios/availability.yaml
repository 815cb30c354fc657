# Six twins on a wheel from networkx. The hub has a faster uplink, and the outages come from a table.
name: availability
seed: 3
rounds: 10

topology: {use: networkx, generator: wheel_graph, args: {n: 6}}
links: {latency: 0.1, bandwidth: 2.0e6}
uplink: {twins: {ct-01: 1.0e7}}

data: {use: synthetic_ct, task: consolidation, patients: 120, slices: 3}
training: {optimizer: adam, lr: 0.005, decay: 0.85, batch: 8, steps: 8, seconds_per_sample: 0.02}
pace: {use: synchronous, deadline: 3}

incidents:
  - {kind: outages, path: availability.csv}
