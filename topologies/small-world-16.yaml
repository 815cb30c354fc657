# A ring with some random shortcuts, from a generator of networkx.
use: networkx
generator: watts_strogatz_graph
args: {n: 16, k: 4, p: 0.2}
