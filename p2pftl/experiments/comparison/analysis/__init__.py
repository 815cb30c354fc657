"""Statistics of a comparison: intervals, paired tests, bootstrap and result tables.

May import the run matrix and the packages below `comparison`, but not `comparison.output`.
"""
