"""Lesion detection with Cascade R-CNN, evaluated by mean average precision.

May import the shared modules of `tasks` and the packages below it.
"""
