"""Python API: run a scenario, open a run, and get its curves, models and figures.

May import every other package.
"""

from p2pftl.api.models import Model, load_model
from p2pftl.api.running import run
from p2pftl.api.runs import Run, open

__all__ = ["Model", "Run", "load_model", "open", "run"]
