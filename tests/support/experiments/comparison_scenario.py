"""A small scenario for comparisons."""

TINY = """
name: tiny
seed: 4
rounds: 3
topology: {use: complete, twins: 3}
data: {use: synthetic_ct, patients: 40, slices: 1}
local_baseline: true
variants:
  fedavg: {partners: none, cloud: {use: fedavg, every: 1}}
  more: {rounds: 5}
seeds: [1, 2]
"""
