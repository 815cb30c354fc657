"""The simulated network: topologies, links and scripted incidents.

May import only `core`.
"""
