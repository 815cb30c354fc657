"""Live mode: each hospital runs a node, and the twins train in real time over the network.

May import `experiments` and the packages below it; only `live.node.ray_host` imports Ray.
"""
