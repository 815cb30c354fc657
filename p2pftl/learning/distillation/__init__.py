"""Losses and class statistics for learning from other twins' models.

May import the rest of `learning` and the packages below it.
"""
