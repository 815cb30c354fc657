"""The folder of real files, which is no part of the repository."""

import os
from pathlib import Path

# Nothing exists below the null device, so without the variable the tests of real files are skipped.
REAL_DATA = Path(os.environ.get("P2PFTL_DATA") or os.devnull)
