"""Data sources of synthetic CT for classification, regression, detection and segmentation.

May import the rest of `synthetic` and the packages below it.
"""
