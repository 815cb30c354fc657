"""`data.labelled_patients` makes a site small, and tests it on all its other patients."""

from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.data.cohort import Catalogue, Sample, Shard
from p2pftl.data.holdout.labelled_patients import limit_labelled_patients
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.policies.striped_sites import describe_scenario, write_sites
from tests.support.runs import write_scenario

SYNTHETIC = {
    "name": "small-site",
    "seed": 1,
    "rounds": 1,
    "topology": {"use": "complete", "names": ["east", "west"]},
    "data": {"use": "synthetic_ct", "patients": 100, "slices": 2},
}


def divide(folder: Path, scenario: dict[str, Any], **data: Any) -> dict[str, Shard]:
    file = write_scenario(folder, scenario | {"data": scenario["data"] | data})
    federation = build_federation(load_scenario(file))
    return {**federation.acquired_shards, **federation.left_out_shards}


def list_patients(*parts: Iterable[Sample]) -> set[str]:
    return {sample.patient for part in parts for sample in part}


def test_limited_site_is_tested_on_all_images_of_its_other_patients(tmp_path: Path) -> None:
    whole = divide(tmp_path, SYNTHETIC)
    limited = divide(tmp_path, SYNTHETIC, labelled_patients={"east": 10})
    east = limited["east"]
    assert [len(list_patients(part)) for part in (east.train, east.validation)] == [8, 2]
    assert len(list_patients(east.train, east.validation)) == 10
    assert not list_patients(east.train, east.validation) & list_patients(east.test)
    before = whole["east"].train + whole["east"].validation + whole["east"].own_test
    assert Counter(east.train + east.validation + east.own_test) == Counter(before)
    assert {*whole["east"].own_test} < {*east.own_test}
    assert limited["west"].train == whole["west"].train
    assert limited["west"].test == east.test
    assert Counter(east.test) == Counter(east.own_test + whole["west"].own_test)


@pytest.mark.slow
def test_draw_depends_on_seed_and_grows_with_limit(tmp_path: Path) -> None:
    scenario = describe_scenario(write_sites(tmp_path, patients=30))

    def draw(seed: int, **limits: int) -> set[str]:
        east = divide(tmp_path, scenario, seed=seed, labelled_patients=limits)["east"]
        return list_patients(east.train, east.validation)

    assert draw(1, east=10) != draw(2, east=10)
    assert draw(1, east=10) < draw(1, east=20)
    assert draw(1, east=10) == draw(1, east=10, west=5)


def test_limit_applies_to_private_split_and_leaves_external_site_alone(tmp_path: Path) -> None:
    scenario = describe_scenario(write_sites(tmp_path, patients=30))
    scenario["topology"]["names"].remove("west")
    data = {"per_patient": True, "left_out_sites": ["west"], "labelled_patients": {"east": 10}}
    shards = divide(tmp_path, scenario, **data)
    east = shards["east"]
    assert len(east.train + east.validation) == 10
    assert len(east.own_test) == 20
    assert len(shards["west"].test) == 30


def test_limited_twin_with_own_domain_adds_test_patients_only_to_that_domain(
    tmp_path: Path,
) -> None:
    source = {"use": "synthetic_ct", "patients": 30, "slices": 1}
    domains = {"east": source, "west": source}
    scenario = SYNTHETIC | {"task": "universal", "data": {"use": "domains", "domains": domains}}
    shards = divide(tmp_path, scenario | {"transfer": "fedper"}, labelled_patients={"east": 10})
    assert [len(shard.test) for shard in shards.values()] == [20, 6]


@pytest.mark.parametrize("seed", range(5))
def test_drawn_patients_have_class_mix_of_their_site(seed: int) -> None:
    labels = [0] * 30 + [1] * 20 + [2] * 10
    samples = tuple(
        Sample(patient=f"p{k}", label=label, file="", index=k) for k, label in enumerate(labels)
    )
    catalogue = Catalogue(samples=samples, classes=("a", "b", "c"), synthetic=True, unit="HU")
    shards = {"east": Shard(samples, (), ())}
    east = limit_labelled_patients(shards, catalogue, {"east": 12}, 0.2, seed)["east"]
    assert Counter(one.label for one in east.train + east.validation) == {0: 6, 1: 4, 2: 2}
    assert {one.label for one in east.train} == {0, 1, 2}


def test_near_copy_of_a_drawn_patient_in_another_part_is_not_tested() -> None:
    samples = tuple(
        Sample(patient=f"p{k}", label=k % 2, file="", index=k, split="train" if k < 20 else "val")
        for k in range(30)
    )
    groups = tuple(f"group {k % 20}" for k in range(30))
    catalogue = Catalogue(
        samples=samples, classes=("a", "b"), synthetic=True, unit="HU", fold_groups=groups
    )
    shards = {"east": Shard(samples[:20], samples[20:], ())}
    east = limit_labelled_patients(shards, catalogue, {"east": 10}, 0.2, seed=1)["east"]
    drawn = {groups[one.index] for one in east.train + east.validation}
    assert {*east.test} == {one for one in samples if groups[one.index] not in drawn}
    assert len(east.own_test) == len(east.test) < 20


def test_limit_is_refused_with_noise_for_real_patients(tmp_path: Path) -> None:
    scenario = SYNTHETIC | {"privacy": {"epsilon": 3, "randomness": "system"}}
    with pytest.raises(P2pftlError, match="labelled_patients") as caught:
        divide(tmp_path, scenario, labelled_patients={"east": 10})
    assert caught.value.code == codes.PRIVACY_LEAK


@pytest.mark.parametrize(
    ("data", "code", "hint"),
    [
        ({"labelled_patients": {"easst": 10}}, codes.UNKNOWN_TWIN, "east"),
        ({"labelled_patients": {"east": 41}}, codes.TOO_FEW_PATIENTS, "only 40 patients"),
        ({"labelled_patients": {"east": 1}}, codes.OUT_OF_RANGE, "2"),
        ({"labelled_patients": {"east": 10}, "folds": 5}, codes.CONFLICTING_SETTINGS, "seeds"),
    ],
)
def test_impossible_limit_is_refused(
    tmp_path: Path, data: dict[str, Any], code: str, hint: str
) -> None:
    with pytest.raises(P2pftlError, match=hint) as caught:
        divide(tmp_path, SYNTHETIC, **data)
    assert caught.value.code == code
