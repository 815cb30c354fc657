"""Run and audit `gossip_lda`."""

import json
from pathlib import Path
from typing import Any

from tests.support.experiments.audit import audit


def audit_lda(run: Path) -> tuple[int, str, dict[str, Any]]:
    result = audit(run, "--shadows", "0")
    assert result.exit_code in (0, 3), result.stderr or result.exception
    return result.exit_code, result.stdout, json.loads((run / "audit.json").read_text())
