"""Starter scenarios that `p2pftl new` writes.

May import the rest of `importing`, and `scenario`.
"""
