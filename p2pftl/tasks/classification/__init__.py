"""Image classification, and its variants for the knowledge transfer methods.

May import the shared modules of `tasks`, `strategies.knowledge` and the packages below `tasks`.
"""
