"""The 3-D thorax anatomy of synthetic patients, rendered as axial slices in HU.

May import `data.contrast` and `core`.
"""
