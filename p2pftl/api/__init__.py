"""Python API: run a scenario, compare methods, and get curves, models and figures.

May import every other package.
"""

from p2pftl.api.comparing import Comparison, compare
from p2pftl.api.models import Model, load_model
from p2pftl.api.running import run
from p2pftl.api.runs import Run, open

__all__ = ["Comparison", "Model", "Run", "compare", "load_model", "open", "run"]
