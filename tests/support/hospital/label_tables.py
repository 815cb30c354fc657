"""Write label tables for a site."""

import json
from pathlib import Path
from typing import Any

from tests.support.hospital.pacs_studies import Bench


def write_table(bench: Bench, path: Path, text: str) -> dict[str, Any]:
    """Write the table, let it settle, and return the labels in the index."""
    path.write_text(text)
    bench.work(later=0)
    bench.work(later=10)
    return {key: json.loads(cells) for key, cells in bench.store.query("SELECT * FROM own_labels")}
