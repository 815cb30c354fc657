"""Write small scenario files."""

from pathlib import Path
from typing import Any

import yaml

BASE = {
    "seed": 1,
    "rounds": 2,
    "topology": {"use": "complete", "twins": 4},
    "data": {"use": "synthetic_ct", "patients": 24, "slices": 1},
}


def write(folder: Path, **keys: Any) -> Path:
    file = folder / "s.yaml"
    file.write_text(yaml.safe_dump(BASE | keys, sort_keys=False))
    return file
