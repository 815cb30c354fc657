"""Draw a topology as text, SVG or PNG.

May import `world`.
"""
