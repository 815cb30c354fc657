"""The secure sum: masks, the rules of a contributor, and its protocols on a tree and at the cloud.

docs/concepts/secure-sum.md describes it.

May import `twin`, `learning.interfaces`, `topology` and `core`.
"""
