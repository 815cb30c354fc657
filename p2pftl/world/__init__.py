"""The simulated network: topologies, links and scripted incidents.

May import only the root modules (`errors`, `events`, `rng` and the like).
"""
