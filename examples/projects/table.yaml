# Regression on the rows of a table, with the dataset, network and functions of table.py.
seed: 1
rounds: 8
topology: {use: ring, twins: 4}
data: {use: dataset, build: "table:build_data", split: dirichlet}
model: "table:make_network"
training: {function: "table:train", lr: 0.02, epochs: 2}
task:
  use: custom
  evaluate: "table:evaluate"
  monitor: {mae: min, rmse: min}
incidents:
  - {kind: outage, twin: ct-02, at: 3, until: 5, unit: rounds}
local_baseline: true
