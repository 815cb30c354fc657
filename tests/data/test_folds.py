"""Cross-validation tests each patient once, and keeps the sites as they are."""

from collections import Counter

import networkx as nx
import pytest

from p2pftl.core.errors import DataError
from p2pftl.data.cohort import Catalogue, PatientSplit, Sample, Shard
from p2pftl.data.holdout.folds import Fold
from p2pftl.data.holdout.shards import split_into_shards
from p2pftl.data.split import BySite, Dirichlet, Iid
from p2pftl.topology.topologies import Exponential, Line, Ring, Star

TWINS = ("a", "b", "c")
SAMPLES = tuple(
    Sample("", 3 * k + image, int(k < 7), f"p{k}", TWINS[k % 3], "test" * (k > 50))
    for k in range(60)
    for image in range(1 + k % 2)
)


def split(rule: PatientSplit, fold: Fold, seed: int = 1) -> dict[str, Shard]:
    catalogue = Catalogue(SAMPLES, ("normal", "rare"), synthetic=False, unit="grey")
    return split_into_shards(catalogue, TWINS, rule, 0.2, 0.2, seed, fold=fold)


@pytest.mark.parametrize("rule", [Iid(), Dirichlet(1.0, 5), BySite()])
@pytest.mark.parametrize(("count", "runs"), [(5, 5), ("sites", 3)])
def test_cross_validation_tests_each_patient_once_without_leakage(rule, count, runs) -> None:
    tested, homes = Counter[Sample](), set()
    for number in range(1, runs + 1):
        shards = split(rule, Fold(count, number))
        test = next(iter(shards.values())).test
        tested.update(test)
        assert len(shards) == 3 - (count == "sites")
        for name, shard in shards.items():
            seen = {sample.patient for sample in shard.train + shard.validation}
            assert not seen & {sample.patient for sample in test}
            homes |= {(name, key) for key in seen | {sample.patient for sample in shard.own_test}}
    assert tested == Counter(SAMPLES)
    assert len(homes) == 60


def test_folds_are_stratified_by_site_and_class() -> None:
    for number in range(1, 6):
        shards = split(BySite(), Fold(5, number))
        assert {len({s.patient for s in shard.own_test}) for shard in shards.values()} == {4}
        assert len({s.patient for s in shards["a"].test if s.label}) in (1, 2)


@pytest.mark.parametrize("is_shuffled", [True, False])
def test_folds_depend_on_the_seed_if_shuffled(is_shuffled: bool) -> None:
    tests = {split(Iid(), Fold(5, 1, is_shuffled), seed)["a"].test for seed in (1, 2)}
    assert len(tests) == 1 + is_shuffled


def test_empty_fold_is_an_error() -> None:
    with pytest.raises(DataError, match="E304"):
        split(Iid(), Fold(61, 61))


@pytest.mark.parametrize("policy", [Ring, Star, Line, Exponential])
def test_topology_stays_connected_after_removing_any_one_twin(policy) -> None:
    topology = policy(twins=6).build(1)
    for name in topology.names:
        graph = topology.without(name).union_graph()
        assert {*graph} == {*topology.names} - {name}
        assert nx.is_connected(graph)


def test_unshuffled_folds_do_not_depend_on_the_split_among_twins() -> None:
    tests = {split(rule, Fold(5, 2, False))["a"].test for rule in (Iid(), BySite())}
    assert len(tests) == 1
