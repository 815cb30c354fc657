"""Reduce the events of a run to `results`, and present them in the terminal and in a `report`.

May import `simulation` and the packages below it.
"""
