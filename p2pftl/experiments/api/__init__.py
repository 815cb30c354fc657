"""Python API: run a scenario, compare methods, and get curves, models and figures.

May import the rest of `experiments` and the packages below it.
"""

from p2pftl.data.datasets.arguments import Data
from p2pftl.experiments.api.comparing import Comparison, compare
from p2pftl.experiments.api.models import Model, load_model
from p2pftl.experiments.api.running import run
from p2pftl.experiments.api.runs import Run, open

__all__ = ["Comparison", "Data", "Model", "Run", "compare", "load_model", "open", "run"]
