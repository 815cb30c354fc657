"""Live mode: each hospital runs its own node, and the twins learn by the wall clock.

May import `experiments` and the packages below it; only `live.node.ray_host` imports Ray.
"""
