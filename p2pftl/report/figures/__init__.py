"""The charts of a run's report as files for a paper: PDF, SVG, PNG, and their numbers as CSV.

The numbers are those of the report. Only drawing needs matplotlib (extra `figures`).
"""

from p2pftl.report.figures.catalog import list_figures
from p2pftl.report.figures.figure import Figure

__all__ = ["Figure", "list_figures"]
