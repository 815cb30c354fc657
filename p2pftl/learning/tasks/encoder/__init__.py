"""A universal encoder, trained with private heads or by masked image modelling.

May import `tasks.classification`, the shared modules of `tasks` and the packages below it.
"""
