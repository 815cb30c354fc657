"""Test fixed point and masks, and the rules of a contributor against a dishonest root."""

from dataclasses import replace
from itertools import combinations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.topology.topologies import Complete
from p2pftl.twin import io
from p2pftl.twin.secure_aggregation.contributor import Contributor
from p2pftl.twin.secure_aggregation.masking import (
    Roster,
    Values,
    compute_noise_share,
    count_colluders,
    decode_total,
    mask_values,
)
from p2pftl.twin.secure_aggregation.tree import TreeSum
from p2pftl.twin.secure_aggregation.wire import (
    SecureSumOutcome,
    SecureSumSerializer,
    SubtreeAvailability,
    TreeSumStatus,
)
from p2pftl.twin.security.keys import KeyStore
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from p2pftl.twin.twin import Twin
from tests.support.toys import Toy, toy

NAMES = tuple(f"ct-0{number}" for number in range(1, 6))
KEYS = KeyStore.generate(NAMES)
VALUES = dict(zip(NAMES, np.random.default_rng(0).normal(size=(5, 4000)), strict=True))


def make_roster(*numbers: int, round: int = 0) -> Roster:
    return Roster(tuple((f"ct-0{number}", round) for number in numbers))


def mask(name: str, roster: Roster, colluders: int = 1) -> np.ndarray:
    return mask_values(VALUES[name], roster, KEYS.get_keys(name), colluders)


def test_pairwise_masks_cancel_in_full_sum_but_not_in_partial_sums() -> None:
    roster = make_roster(1, 2, 3, 4, 5)
    masked = {name: mask(name, roster) for name in NAMES}
    total = decode_total(np.sum([*masked.values()], 0, np.uint64))
    assert total is not None
    np.testing.assert_allclose(total, sum(VALUES.values()), rtol=0, atol=5 * 2.0**-25)
    for part in (part for size in range(1, 5) for part in combinations(NAMES, size)):
        words = np.sum([masked[name] for name in part], 0, np.uint64)
        assert decode_total(words) is None
        plain = sum(VALUES[name] for name in part)
        assert abs(np.corrcoef(words[:-1].view(np.int64), plain)[0, 1]) < 0.1


@pytest.mark.parametrize(
    ("roster", "colluders"),
    [(make_roster(1, 2, 3, 4), 1), (make_roster(1, 2, 3, round=1), 1), (make_roster(1, 2, 3), 2)],
    ids=["members", "round", "noise"],
)
def test_masked_sum_fails_when_members_disagree_on_participants_round_or_noise(
    roster: Roster, colluders: int
) -> None:
    agreed = make_roster(1, 2, 3)
    words = mask("ct-01", agreed) + mask("ct-02", agreed) + mask("ct-03", roster, colluders)
    assert decode_total(words) is None


@given(st.lists(st.integers(1, 3), min_size=3, max_size=12), st.data())
def test_dp_noise_shares_of_non_colluding_sites_reach_full_noise(
    twins_by_site: list[int], data: st.DataObject
) -> None:
    sites = {f"{s}-{t}": str(s) for s, count in enumerate(twins_by_site) for t in range(count)}
    public = dict.fromkeys(sites, KEYS.ring.public["ct-01"])
    ring, colluders = (
        replace(KEYS.ring, public=public, sites=sites),
        count_colluders(len(twins_by_site)),
    )
    chosen = data.draw(st.sets(st.sampled_from(sorted(sites)), min_size=1))
    roster = Roster(tuple((name, 0) for name in sorted(chosen)))
    victim, *others = sorted({sites[name] for name in chosen})
    honest = [name for name in chosen if sites[name] not in others[:colluders]]
    assert victim in map(sites.get, honest)
    assert sum(compute_noise_share(roster, name, ring, colluders) for name in honest) > 1 - 1e-9


# ---------------------------------------------------------------------- a dishonest root


def make_run(twins: int = 5) -> Toy:
    graph = Complete(twins=twins).build(1)
    return toy(graph, rate=0.2, exchange=SpanningTree(), secure_aggregation=SecureAggregation())


def train(twin: Twin) -> Contributor:
    """Start a twin, and let it finish the training of its next round."""
    twin.handle(0.0, io.Start())
    twin.handle(0.0, io.RoundDue())
    twin.handle(0.0, io.TrainingEnded(twin.work.describe_training().run()))
    assert isinstance(twin.exchange, TreeSum)
    return twin.exchange.contributor


def build_twin(run: Toy, name: str = "ct-03") -> Twin:
    twin = run(name)
    assert isinstance(twin, Twin)
    return twin


def test_twin_sends_masked_update_for_only_one_participant_set() -> None:
    contributor = train(build_twin(make_run()))
    first = contributor.answer(0.0, make_roster(1, 2, 3, 4))
    assert first is not None
    assert contributor.answer(0.0, make_roster(1, 2, 3)) is None
    assert contributor.answer(0.0, make_roster(1, 2, 3, 4, round=1)) is None
    np.testing.assert_array_equal(contributor.answer(0.0, make_roster(1, 2, 3, 4)), first)


def test_restarted_twin_refuses_to_mask_same_model_for_other_participant_set() -> None:
    run = make_run()
    twin, revived, forgetful = (build_twin(run) for _ in range(3))
    saved = bytes(twin.snapshot())
    assert train(twin).answer(0.0, make_roster(1, 2, 3, 4)) is not None
    revived.ledger = twin.ledger
    for one in (revived, forgetful):
        one.restore(saved, 2)
    assert train(revived).answer(0.0, make_roster(1, 2, 3)) is None
    assert train(forgetful).answer(0.0, make_roster(1, 2, 3)) is not None  # the ledger decides


def test_secure_aggregation_minimum_group_size_counts_sites_not_twins() -> None:
    twin = build_twin(make_run())
    twin.keys.ring = replace(twin.keys.ring, sites={"ct-01": "north", "ct-02": "north"})
    contributor = train(twin)
    with pytest.raises(MessageError, match=codes.INVALID_ROSTER):
        contributor.check_secure_sum_members(make_roster(1, 2, 3))
    assert contributor.answer(0.0, make_roster(1, 2, 3)) is None
    assert contributor.answer(0.0, make_roster(1, 2, 3, 4)) is not None


def test_removing_federation_member_does_not_lower_dp_noise_share(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    twin = build_twin(make_run(twins=6))
    left = {name: keys for name, keys in twin.keys.ring.public.items() if name != "ct-06"}
    twin.keys.ring = replace(twin.keys.ring, public=left)
    contributor, shares = train(twin), []
    compute = contributor.summand.compute_value

    def note_share(roster: Roster, share: float) -> Values:
        shares.append(share)
        return compute(roster, share)

    monkeypatch.setattr(contributor.summand, "compute_value", note_share)
    contributor.answer(0.0, make_roster(1, 2, 3))
    assert shares == [1.0]  # two of six sites may collude, and both may be in this roster


def test_untrained_twin_does_not_contribute_to_secure_sum() -> None:
    twin = build_twin(make_run())
    for event in (io.Start(), io.RoundDue(), io.TrainingEnded(None)):
        twin.handle(0.0, event)
    assert isinstance(twin.exchange, TreeSum)
    assert twin.exchange.contributor.answer(0.0, make_roster(1, 2, 3)) is None


# ---------------------------------------------------------------------- payloads

STATUS = TreeSumStatus(
    3, (1, "ct-02"), 1, True, True, (make_roster(1, 2, 3).key,),
    SubtreeAvailability(("ct-01",), make_roster(2, 3, 5, round=2), ("ct-05",), 2), make_roster(1, 4,
    5), SecureSumOutcome("a member fell silent", ("ct-03",)),
)  # fmt: skip


def test_secure_aggregation_status_message_round_trips() -> None:
    words = np.arange(5, dtype=np.uint64)
    status, body = SecureSumSerializer(NAMES).read_status(
        SecureSumSerializer(NAMES).pack_status(STATUS, words)
    )
    assert (status, body.view("<u8").tolist()) == (STATUS, words.tolist())


@given(st.data())
def test_fuzzed_secure_aggregation_status_is_rejected_or_well_formed(data: st.DataObject) -> None:
    payload = SecureSumSerializer(NAMES).pack_status(STATUS).copy()
    payload[data.draw(st.integers(0, len(payload) - 1))] = data.draw(st.integers(0, 255))
    try:
        status, _ = SecureSumSerializer(NAMES).read_status(
            payload[: data.draw(st.integers(0, 200))]
        )
    except MessageError as error:
        assert error.code == codes.INVALID_PAYLOAD  # noqa: PT017
    else:
        assert (
            SecureSumSerializer(NAMES).read_status(SecureSumSerializer(NAMES).pack_status(status))[
                0
            ]
            == status
        )
