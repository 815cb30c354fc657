"""Evaluate the final models of a run on its test patients, with confidence intervals.

May import the rest of `results` and the packages below it.
"""
