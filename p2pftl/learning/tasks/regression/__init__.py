"""Regression of continuous values from images.

May import the shared modules of `tasks` and the packages below it.
"""
