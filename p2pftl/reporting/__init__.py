"""Compute results from a run's events (`results`) and present them to the user (`report`).

May import `simulation` and the packages below it.
"""
