"""Image classification.

May import the shared modules of `tasks` and the packages below `tasks`.
"""
