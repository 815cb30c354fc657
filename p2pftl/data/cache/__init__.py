"""Decode each file once, on all cores, and keep the result on disk for later runs.

May import `core`, and the modules of `data` for files, tables and warnings.
"""
