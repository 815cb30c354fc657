"""Build the HTML reports of runs and model evaluations.

May import the rest of `report`, `results` and the packages below it.
"""
