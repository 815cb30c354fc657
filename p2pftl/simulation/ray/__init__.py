"""Run the participants as Ray actors: cluster, placement, actors and their recovery.

May import Ray's public API, the rest of `simulation` and the packages below it.
"""
