"""Segmentation of CT volumes with U-Nets, also with partially labelled sites.

May import the shared modules of `tasks` and the packages below it.
"""
