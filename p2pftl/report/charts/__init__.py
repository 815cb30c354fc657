"""Charts as inline SVG for the HTML pages.

May import `report.html`, `results` and the packages below it.
"""
