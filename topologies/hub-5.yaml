# Five hospitals from a table of edges, one behind a satellite link. Empty cells keep the scenario's `links`.
use: file
path: topologies/hub-5.csv
