# Gossip over the graph of own_topology.py, with the data source of own_source.py.
name: own-topology
seed: 1
rounds: 3
topology: {use: "own_topology:Wheel", twins: 6}
data: {use: "own_source:Stripes", images: 150}
training: {epochs: 3}
