"""General utilities for files, random numbers, text and optional packages.

May import `formats`, `errors` and `codes`.
"""
