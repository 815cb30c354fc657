from p2pftl import errors as errors
from p2pftl import policies as policies
from p2pftl.experiments.api import Comparison as Comparison
from p2pftl.experiments.api import Data as Data
from p2pftl.experiments.api import Model as Model
from p2pftl.experiments.api import Run as Run
from p2pftl.experiments.api import compare as compare
from p2pftl.experiments.api import load_model as load_model
from p2pftl.experiments.api import open as open
from p2pftl.experiments.api import run as run

__version__: str
