# Learning from the data source of own_source.py.
name: own-source
seed: 1
rounds: 6
topology: {use: ring, twins: 4}
data: {use: "own_source:Stripes", images: 120, split: {use: dirichlet, alpha: 1.0}}
training: {lr: 0.1, epochs: 3}
