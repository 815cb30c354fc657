"""Draw report charts for HTML pages, and export them as PDF, SVG, PNG or CSV.

May import the rest of `report` and the packages below it. Matplotlib is imported only when a figure
is drawn.
"""

from p2pftl.reporting.report.figures.catalog import list_figures
from p2pftl.reporting.report.figures.figure import Figure

__all__ = ["Figure", "list_figures"]
