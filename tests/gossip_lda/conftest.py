"""Fixtures for the tests of gossip LDA."""

from typing import Any

import pytest

from p2pftl.core.params import Vector
from p2pftl.gossip_lda.estimator import Estimator
from p2pftl.gossip_lda.private.estimator import PrivateEstimator
from p2pftl.gossip_lda.record import Record


@pytest.fixture
def totals(monkeypatch: pytest.MonkeyPatch) -> dict[str, Vector]:
    """Collect the total to which each twin has last fitted its shared head."""
    seen = {}
    for kind in (Estimator, PrivateEstimator):

        def keep_total(self: Estimator, total: Record, fit: Any = kind.fit_shared_heads) -> Any:
            seen[self.name] = total.values
            return fit(self, total)

        monkeypatch.setattr(kind, "fit_shared_heads", keep_total)
    return seen
