# Three hospitals that each send only to the next one.
use: edges
directed: true
edges: [[north, south], [south, west], [west, north, {latency: 0.3}]]
