"""Reduce the events of the twins' scanners to their state and history.

May import the rest of `results` and the packages below it.
"""
