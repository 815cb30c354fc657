"""Use trained models outside their run: load, predict and export.

May import `runner` and the packages below it.
"""
