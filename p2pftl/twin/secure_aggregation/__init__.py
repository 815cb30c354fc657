"""Secure aggregation by pairwise masking, over a spanning tree or through the cloud.

docs/concepts/secure-sum.md describes it.

May import `twin`, `learning.interfaces`, `topology` and `core`.
"""
