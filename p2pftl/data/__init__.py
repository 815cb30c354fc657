"""Read medical images and labels, and split patients among the twins.

May import `world` and the root modules.
"""
