"""Attack what gossip LDA sends: peer weights, and differences between labels or versions."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.data.bags import Bags, Pooling
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.policy import Records
from p2pftl.learning.privacy.ledger import SimulatedLedger
from p2pftl.topology.topologies import Ring
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from tests.support.cases import slow
from tests.support.policies.lda_sites import STUDY_POLICY, draw_site, make_sites
from tests.support.toys import simulate


def draw_growing_studies(name: str, round: int) -> Cohort:
    """Return studies of two slices, whose key slice depends on the head. ct-02 is flipped."""
    images = draw_site(name, 70, flipped=name == "ct-02").select(range(60 + 10 * round))
    patients = images.get_patients()
    return replace(images, bags=Bags("study", patients, patients, Pooling(0.5, negative=0)))


@pytest.mark.parametrize("secure_aggregation", [None, slow(SecureAggregation())])
def test_personalised_peer_weights_do_not_affect_what_sites_send(
    tmp_path: Path, secure_aggregation: Any
) -> None:
    """Every round ends a cycle, so a site head could select the next round's key slices."""
    ring = Ring(twins=4)
    studies = {name: partial(draw_growing_studies, name) for name in ring.build(1).names}
    settings = {
        "rounds": 8,
        "cycle": 1,
        "studies": studies,
        "policy": replace(STUDY_POLICY, compares_pooling=secure_aggregation is None),
        "secure_aggregation": secure_aggregation,
    }
    weighted, shared = (
        simulate(make_sites(ring, exchange=Records(head=head), **settings), tmp_path / head)
        for head in ("best", "shared")
    )
    assert {e.round for e in weighted.of(events.PeersWeighted) if e.is_personalised} == {*range(8)}
    # A merge holds a hash of the sum of all records, and the temperature of all losses.
    assert weighted.of(events.RecordsMerged) == shared.of(events.RecordsMerged)
    assert weighted.of(events.PoolingChosen) == shared.of(events.PoolingChosen)
    assert weighted.of(events.MessageSent) == shared.of(events.MessageSent)


def release_targets(ledger: SimulatedLedger, targets: np.ndarray) -> np.ndarray:
    """Return a mask of the patients, one for each row, that are sent with min_patients 10."""
    count = len(targets)
    pixels = np.random.default_rng(0).integers(256, size=(count, 8, 8), dtype=np.uint8)
    images = Cohort(
        pixels, np.zeros(count, int), "grey", targets=targets, patients=np.arange(count)
    )
    return ledger.select_images_for_noiseless_sharing(images, np.ones(count, bool), 10)


@pytest.mark.parametrize(
    ("odd", "count", "is_sent"),
    [([1, 0], 2, False), ([1, 0], 3, True), ([1, np.nan], 9, False), ([1, np.nan], 10, True)],
)
def test_patients_are_withheld_if_differencing_label_statistics_would_expose_them(
    odd: list[float], count: int, is_sent: bool
) -> None:
    targets = np.array([[0, 0], [1, 1]] * 15 + [odd] * count, float)
    assert release_targets(SimulatedLedger(), targets).tolist() == [True] * 30 + [is_sent] * count


def test_correcting_one_target_withholds_whole_patient_group_from_next_statistics() -> None:
    ledger = SimulatedLedger()
    values = np.linspace(2, 9, 40)[:, None]
    assert release_targets(ledger, values).all()
    values[7] += 1
    is_sent = release_targets(ledger, values)
    assert not is_sent[7]
    assert is_sent.sum() == 30


def test_only_patient_with_nonzero_target_is_withheld_from_shared_statistics() -> None:
    values = np.append(np.zeros(20), 350.0)[:, None]
    assert release_targets(SimulatedLedger(), values).tolist() == [True] * 20 + [False]
