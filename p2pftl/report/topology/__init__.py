"""Draw a topology as text or as a figure.

May import `report.figures` and `world`.
"""
