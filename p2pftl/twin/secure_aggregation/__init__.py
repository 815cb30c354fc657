"""Secure aggregation by pairwise one-time pads, and an audit of what its sums reveal.

May import `protocol.security`, `protocol.interfaces` and the root modules.
"""
