"""The state of a scanner: its schema, hash-chained log, X-ray tube and exam doses.

May import `core`.
"""
