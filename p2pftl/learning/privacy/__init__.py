"""Differential privacy: DP-SGD, its settings and the Renyi accountant.

May import the rest of `learning` and the packages below it.
"""
