"""The task that the user's own functions `train` and `evaluate` define.

May import the shared modules of `tasks`, and the rest of `learning`.
"""
