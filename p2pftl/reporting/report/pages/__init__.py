"""The HTML report of a run, and its page for each twin.

May import the rest of `report`, `results` and the packages below it.
"""
