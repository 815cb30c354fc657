"""Read medical images and labels, and split patients among the twins.

May import `topology` and `core`.
"""
