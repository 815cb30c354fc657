"""Present a comparison: HTML page, figures, tables for papers and terminal progress.

May import `comparison.analysis`, the run matrix and the packages below `comparison`.
"""
