"""Test that clustered FL finds planted groups, and none where there are none."""

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.policies.cloud.clustered import ClusteredFL
from p2pftl.policies.cloud.fedavg import FedAvg
from p2pftl.policies.cloud.similarity import bisect_by_similarity, compute_cosine_similarities
from p2pftl.policies.partners import NoPartners
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.incidents import Crash
from p2pftl.topology.topologies import Ring
from p2pftl.twin.cloud_interfaces import Coordinator
from p2pftl.twin.settings import CloudSettings
from tests.support.cases import keep_fast, slow
from tests.support.policies.opposed import Opposed, coordinated, group, rounds
from tests.support.toys import simulate, toy

NAMES = tuple(f"ct-{k}" for k in range(1, 9))
PLANTED = tuple(tuple(name for name in NAMES if group(name) == which) for which in (1, 0))
calm = settings(deadline=None, max_examples=30)


def opposed(seed: int = 1, **more: bool) -> dict[str, Opposed]:
    return {name: Opposed(name, seed, 1.0, **more) for name in NAMES}  # type: ignore[arg-type]


# ---------------------------------------------------------------------- two halves


@calm
@given(st.integers(2, 7), st.integers(0, 2**32 - 1))
def test_split_assigns_each_member_once_and_lists_member_zero_first(
    members: int, seed: int
) -> None:
    alike = compute_cosine_similarities(
        [
            vector.astype(np.float32)
            for vector in np.random.default_rng(seed).standard_normal((members, 3))
        ]
    )
    first, second = bisect_by_similarity(alike)
    assert sorted((*first, *second)) == list(range(members))
    assert first[0] == 0


def test_complete_linkage_split_matches_scipy() -> None:
    from scipy.cluster.hierarchy import fcluster, linkage
    from scipy.spatial.distance import squareform

    for seed in range(30):
        alike = compute_cosine_similarities(
            [
                vector.astype(np.float32)
                for vector in np.random.default_rng(seed).standard_normal((9, 4))
            ]
        )
        labels = fcluster(linkage(squareform(1 - alike, checks=False), "complete"), 2, "maxclust")
        assert set(bisect_by_similarity(alike)) == {
            tuple(np.flatnonzero(labels == which).tolist()) for which in (1, 2)
        }


def test_cosine_similarity_of_updates_is_scale_invariant() -> None:
    some = [
        vector.astype(np.float32) for vector in np.random.default_rng(1).standard_normal((5, 40))
    ]
    scaled = [np.float32(2.0**k) * vector for k, vector in enumerate(some)]
    assert np.allclose(compute_cosine_similarities(some), np.corrcoef(some), atol=0.3)
    assert np.allclose(
        compute_cosine_similarities(some), compute_cosine_similarities(scaled), atol=1e-7
    )
    assert (compute_cosine_similarities([some[0], np.zeros(40, np.float32)])[0, 1]) == 0


# ---------------------------------------------------------------------- planted groups


@pytest.mark.parametrize(
    "limits",
    [
        {},
        slow({"eps1": 0.4, "eps2": 1.0, "gamma": 0.0}),
        slow({"eps1": 0.4, "eps2": 1.0, "gamma": 0.5}),
    ],
    ids=repr,
)
def test_clustered_fl_recovers_two_groups_with_opposite_labels(limits: dict[str, float]) -> None:
    policy = ClusteredFL(after=3, **limits)  # type: ignore[arg-type]
    found = [rounds(policy, opposed(seed), 12)[0].groups for seed in range(3)]
    assert found == [PLANTED] * 3


def test_clustered_fl_beats_fedavg_on_groups_with_opposite_labels() -> None:
    tasks = opposed()
    _, clustered = rounds(ClusteredFL(after=3), tasks, 30)
    _, averaged = rounds(FedAvg(), tasks, 30)
    assert min(tasks[name].right(clustered[name]) for name in NAMES) > 0.85
    assert np.mean([tasks[name].right(averaged[name]) for name in NAMES]) < 0.65


@pytest.mark.parametrize("seed", keep_fast(range(5), 0))
def test_clustered_fl_on_iid_data_never_splits_and_equals_fedavg(
    seed: int,
) -> None:
    """Thirty points each are so few that the two thresholds alone would part them: it takes the
    noise criterion.
    """
    tasks = opposed(seed, alike=True)
    reply, models = rounds(ClusteredFL(after=0), tasks, 30)
    _, averaged = rounds(FedAvg(), tasks, 30)
    assert reply.groups == (NAMES,)
    assert all(models[name].tobytes() == averaged[name].tobytes() for name in NAMES)


@pytest.mark.parametrize(
    "policy",
    [
        ClusteredFL(after=12),
        ClusteredFL(eps1=1e-6),
        ClusteredFL(after=0, eps2=1e6),
        ClusteredFL(after=0, gamma=1.0),
    ],
    ids=repr,
)
def test_clustered_fl_does_not_split_before_warmup_or_below_thresholds(
    policy: Coordinator,
) -> None:
    assert rounds(policy, opposed(), 12)[0].groups == (NAMES,)


def test_clustered_fl_splits_clusters_recursively() -> None:
    """Six directions of pull; whoever is left in pairs stays in pairs."""
    reply, _ = rounds(ClusteredFL(after=0, eps1=1e3, eps2=1e-6, gamma=0.0), opposed(), 20)
    assert len(reply.groups) >= 3
    assert sorted(name for some in reply.groups for name in some) == list(NAMES)
    assert all(len({group(name) for name in some}) == 1 for some in reply.groups)
    assert reply.metrics is not None
    assert reply.metrics["clusters"] == len(reply.groups)


def test_clustered_fl_twin_absent_during_split_rejoins_matching_cluster() -> None:
    away = {round: {"ct-2", "ct-5"} for round in range(2, 9)}
    assert rounds(ClusteredFL(after=3), opposed(), 9, away)[0].groups == tuple(
        tuple(n for n in half if n not in away[2]) for half in PLANTED
    )
    assert rounds(ClusteredFL(after=3), opposed(), 10, away)[0].groups == PLANTED


def test_clustered_fl_late_joiner_gets_matching_cluster() -> None:
    away = {round: {"ct-1", "ct-8"} for round in range(8)}
    assert rounds(ClusteredFL(after=3), opposed(), 9, away)[0].groups == PLANTED


# ---------------------------------------------------------------------- in a run


@pytest.mark.parametrize(
    "incidents", [(), (Crash(CLOUD, 14.3, 1.0),)], ids=["calm", "the cloud crashes"]
)
@pytest.mark.slow
def test_clustered_fl_keeps_clusters_after_server_crash(
    incidents: tuple[Crash, ...], tmp_path: Path
) -> None:
    """At 14.3 s of 20 rounds of 1.5 s each the groups were parted: a cloud that forgot them would
    average all of them again.
    """
    run = toy(
        Ring(names=NAMES).build(1),
        rounds=20,
        rate=1.0,
        task=Opposed,
        partners=NoPartners(),
        cloud=CloudSettings(1, 5.0, 3.0),
        incidents=incidents,
    )
    outcome = simulate(coordinated(run, ClusteredFL(after=3)), tmp_path)
    models = outcome.vectors
    for half in PLANTED:
        assert {models[name].tobytes() for name in half} == {models[half[0]].tobytes()}
    assert min(Opposed(name, 1, 1.0).right(models[name]) for name in NAMES) > 0.85
