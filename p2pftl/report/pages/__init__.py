"""The HTML report of a run, and its page for each twin.

May import `report.charts`, `results` and the packages below it.
"""
