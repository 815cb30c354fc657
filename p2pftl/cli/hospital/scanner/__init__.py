"""The `p2pftl twin` commands: inspect, watch and quality-check a scanner.

May import the same packages as `cli`.
"""
