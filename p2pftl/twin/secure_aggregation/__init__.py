"""Secure aggregation by pairwise one-time pads, and an audit of what its sums reveal.

May import `twin.security`, `twin.interfaces` and `core`.
"""
