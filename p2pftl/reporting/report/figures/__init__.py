"""Draw the charts of a report: for its page, as PDF, SVG and PNG, and their data as CSV.

May import the rest of `report` and the packages below it; matplotlib only when a figure is drawn.
"""

from p2pftl.reporting.report.figures.catalog import list_figures
from p2pftl.reporting.report.figures.figure import Figure

__all__ = ["Figure", "list_figures"]
