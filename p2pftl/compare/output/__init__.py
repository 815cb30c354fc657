"""Present a comparison: HTML page, figures, tables for papers and terminal progress.

May import `compare.analysis`, the run matrix and the packages below `compare`.
"""
