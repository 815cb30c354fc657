"""The `p2pftl twin` commands: inspect, watch and quality-check a scanner.

May import what `cli` may import.
"""
