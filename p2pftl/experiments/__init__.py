"""Run and compare scenarios, and use their models.

May import `reporting` and the packages below it.
"""
