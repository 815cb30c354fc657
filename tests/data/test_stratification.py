"""Every part of a site has that site's own class mix."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.data.cohort import Catalogue, Sample
from p2pftl.data.holdout.folds import Fold
from p2pftl.data.holdout.shards import split_into_shards
from p2pftl.data.near_copies import compute_signature
from p2pftl.data.sources.copy_groups import group_near_copies, merge_near_copies
from p2pftl.data.sources.images import Images
from p2pftl.data.split import BySite, Iid

SITES = st.integers(2, 4).flatmap(
    lambda classes: st.lists(
        st.lists(st.integers(0, 50), min_size=classes, max_size=classes).filter(
            lambda counts: sum(counts) >= 8
        ),
        min_size=1,
        max_size=5,
    ).map(lambda sites: [*sites, [10] * classes])
)
"""The number of patients by site and class. The last site makes sure that every class occurs."""


def make_catalogue(sites: Sequence[Sequence[int]], seed: int = 0) -> Catalogue:
    """Make patients with one to five images each."""
    generator = np.random.default_rng(seed)
    samples = []
    for (site, label), count in np.ndenumerate(sites):
        for number in range(count):
            patient = f"{site}-{label}-{number}"
            images = range(generator.integers(1, 6))
            samples += [Sample(patient, k, label, patient, site=f"s{site:02d}") for k in images]
    return Catalogue(tuple(samples), tuple("abcd"[: len(sites[0])]), False, "grey")


def add_near_copies(catalogue: Catalogue, sites: Sequence[str], part: str, seed: int) -> Catalogue:
    """Add a noisy copy of an image of every fourth patient, and run the search for near copies.

    No patient counts as stated. A copy has a new key and the given part. Its `file` still
    names the true patient. It lies at one of `sites`, or without any at the site of its original.
    """
    generator = np.random.default_rng(seed)
    samples = [*catalogue.samples]
    images = [*generator.normal(size=(len(samples), 24, 24))]
    rows = [row for row, sample in enumerate(samples) if sample.index == 0]
    for row in rows[::4]:
        site = str(generator.choice(sites or [samples[row].site]))
        samples.append(replace(samples[row], index=9, patient=f"copy{row}", site=site, split=part))
        images.append(0.8 * images[row] + generator.normal(0, 0.02, (24, 24)))
    signatures = [*map(compute_signature, images)]
    unstated = replace(catalogue, samples=tuple(samples), group="image")
    grouped = group_near_copies(unstated, signatures, Images())
    return merge_near_copies(grouped)


def name_twins(sites: Sequence[object]) -> list[str]:
    return [f"s{site:02d}" for site in range(len(sites))]


def count_patients(samples: Sequence[Sample], classes: int = 2) -> np.ndarray:
    labels = {sample.patient: sample.label for sample in samples}
    return np.bincount(np.array(list(labels.values()), int), minlength=classes)


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(SITES, st.floats(0.1, 0.4), st.floats(0.1, 0.3), st.integers(0, 10**6))
def test_stratified_split_keeps_each_sites_class_proportions_within_one_patient(
    sites: list[list[int]], test: float, validation: float, seed: int
) -> None:
    catalogue = add_near_copies(make_catalogue(sites, seed), (), "", seed)
    shards = split_into_shards(catalogue, name_twins(sites), BySite(), test, validation, seed)
    parts_of_patient = Counter[str]()
    for (twin, shard), mix in zip(shards.items(), np.array(sites), strict=True):
        assert count_patients(shard.own_test, len(mix)) == pytest.approx(test * mix, abs=1)
        for part in (shard.own_test, shard.train):
            counts = count_patients(part, len(mix))
            assert counts == pytest.approx(counts.sum() * mix / mix.sum(), abs=1)
        for part in (shard.own_test, shard.validation, shard.train):
            assert {sample.site for sample in part} == {twin}
            parts_of_patient.update({sample.file for sample in part})
    assert list(parts_of_patient.values()) == [1] * np.sum(sites)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "fold"), [("", None), ("train", None), ("test", Fold(3, 2)), ("", Fold("sites", 1))]
)
@settings(max_examples=10, deadline=None)
@given(sites=SITES, split=st.sampled_from([BySite(), Iid()]), seed=st.integers(0, 10**6))
def test_random_split_never_separates_near_duplicates_even_across_sites(
    part: str, fold: Fold | None, sites: list[list[int]], split: BySite | Iid, seed: int
) -> None:
    twins = name_twins(sites)
    catalogue = add_near_copies(make_catalogue(sites, seed), twins, part, seed)
    shards = [*split_into_shards(catalogue, twins, split, 0.2, 0.2, seed, fold=fold).values()]
    parts = [shards[0].test, *(own for shard in shards for own in (shard.train, shard.validation))]
    parts_of_patient = Counter(file for own in parts for file in {sample.file for sample in own})
    assert list(parts_of_patient.values()) == [1] * np.sum(sites)


@settings(max_examples=15, deadline=None)
@given(SITES, st.integers(2, 6), st.integers(0, 10**6))
@pytest.mark.slow
def test_cross_validation_folds_divide_every_class_of_every_site_evenly(
    sites: list[list[int]], folds: int, seed: int
) -> None:
    catalogue = make_catalogue(sites, seed)
    counts = []
    for number in range(1, folds + 1):
        fold = Fold(folds, number)
        shards = split_into_shards(
            catalogue, name_twins(sites), BySite(), 0.2, 0.2, seed, fold=fold
        )
        counts.append([count_patients(shard.own_test, len(sites[0])) for shard in shards.values()])
    assert np.sum(counts, 0).tolist() == sites
    assert np.ptp(counts, axis=0).max() <= 1
    assert np.ptp(np.sum(counts, 2), axis=0).max() <= 1


def test_sites_with_opposite_prevalence_keep_their_rare_class_for_training() -> None:
    sites = [[10, 90], [90, 10]]
    shard = split_into_shards(make_catalogue(sites), name_twins(sites), BySite(), 0.2, 0.2, 1)[
        "s00"
    ]
    assert count_patients(shard.own_test).tolist() == [2, 18]
    assert count_patients(shard.train).tolist() == [6, 58]


def test_rare_class_is_proportionally_represented_in_test_set_of_many_small_sites() -> None:
    sites = [[1, 4]] * 20
    shards = split_into_shards(make_catalogue(sites), name_twins(sites), BySite(), 0.2, 0.2, 1)
    assert count_patients(shards["s00"].test).tolist() == [4, 16]


def test_class_with_two_patients_is_both_trained_on_and_tested() -> None:
    sites = [[0, 30], [2, 28]]
    shard = split_into_shards(make_catalogue(sites), name_twins(sites), BySite(), 0.2, 0.2, 1)[
        "s01"
    ]
    assert count_patients(shard.test)[0] == count_patients(shard.train)[0] == 1


def test_iid_split_still_stratifies_test_set_by_real_site() -> None:
    catalogue = make_catalogue([[10, 90], [90, 10]])
    for seed in range(5):
        test = split_into_shards(catalogue, ["x", "y"], Iid(), 0.2, 0.2, seed)["x"].test
        assert count_patients([one for one in test if one.site == "s00"]).tolist() == [2, 18]


def test_split_by_site_accepts_predefined_test_images_without_a_site() -> None:
    catalogue = make_catalogue([[10, 10], [10, 10]])
    test = tuple(Sample("test", k, k % 2, f"t{k}", split="test") for k in range(8))
    catalogue = replace(catalogue, samples=(*catalogue.samples, *test))
    assert split_into_shards(catalogue, ["x", "y"], BySite(), 0.2, 0.2, 1)["x"].test == test


def test_rare_class_is_proportionally_represented_in_validation_sets_across_sites() -> None:
    sites = [[5, 45]] * 10
    shards = split_into_shards(make_catalogue(sites), name_twins(sites), BySite(), 0.2, 0.1, 1)
    validation = [sample for shard in shards.values() for sample in shard.validation]
    assert count_patients(validation).tolist() == [4, 36]
