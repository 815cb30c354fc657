"""Thorax phantom: the 3-D anatomy of synthetic patients, rendered as axial slices in HU."""
