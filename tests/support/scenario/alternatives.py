"""Edit a starter scenario as its comments tell the user to."""

import re
from pathlib import Path

import yaml

FINE_TUNING, FROM_SCRATCH = "transfer", "model"
"""The first key of each alternative that stands in comments."""


def take_alternative(path: Path, first_key: str) -> None:
    """Replace the method, and add the keys that stand with `first_key` in the comments."""
    text = path.read_text()
    (commented,) = re.findall(
        rf"^# method: .*\n# {first_key}: .*\n# training: .*", text, re.MULTILINE
    )
    document = yaml.safe_load(text)
    path.write_text(yaml.safe_dump(document | yaml.safe_load(re.sub("(?m)^# ", "", commented))))
