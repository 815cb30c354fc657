"""Build scanner pages and scanner overviews, for runs and for `p2pftl twin watch`.

May import `report.figures`, `report.page` and the packages below `report`.
"""
