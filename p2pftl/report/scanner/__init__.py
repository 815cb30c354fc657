"""HTML pages and CSV tables for the real scanners that `p2pftl twin watch` follows.

May import `report.pages`, `report.charts` and the packages below `report`.
"""
