"""Decode each file once, on all cores, and keep the result on disk for later runs.

May import the root modules, and those of `data` for files, tables and notes.
"""
