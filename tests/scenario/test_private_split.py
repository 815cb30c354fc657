"""A private simulation assigns each patient alone, and its comparisons stay paired."""

from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml

import p2pftl
from p2pftl.core.errors import DataError
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.scenario.federation import Federation, build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.methods import METHODS
from p2pftl.scenario.parsing.yaml_text import parse_yaml
from tests.support.cases import slow
from tests.support.dirty_cohorts import make_scans, write_cohort

SCENARIO = {
    "name": "private",
    "seed": 1,
    "rounds": 1,
    "topology": {"use": "complete", "twins": 3},
    "model": {"backbone": "compact"},
    "privacy": {"epsilon": 3},
}


def write_patients(folder: Path, first: int = 1) -> dict[str, Any]:
    scans = [replace(make_scans(k)[0], scanner=f"CT{k % 3}") for k in range(first, 49)]
    return write_cohort(folder, "picture table", scans)


def build(data: dict[str, Any], **changes: Any) -> Federation:
    values = {**SCENARIO, "data": data, **changes}
    document = parse_yaml(yaml.safe_dump(values), "private.yaml")
    return build_federation(load_scenario(Path("private.yaml"), document=document))


def locate_files(federation: Federation) -> set[tuple[str, str, str]]:
    return {
        (Path(sample.file).stem, twin, part)
        for twin, shard in {**federation.acquired_shards, **federation.left_out_shards}.items()
        for part in ("train", "validation", "test", "own_test")
        for sample in getattr(shard, part)
    }


@pytest.mark.parametrize(
    "keys",
    [
        {},
        slow({"split": "quantity"}),
        slow({"split": "one_class"}),
        {"split": "site"},
        slow({"folds": 3, "fold": 2}),
        slow({"folds": "sites"}),
        slow({"left_out_sites": ["far"]}),
    ],
    ids=str,
)
def test_removing_a_patient_moves_nobody_else(tmp_path: Path, keys: dict[str, Any]) -> None:
    first, second = (
        locate_files(build(write_patients(tmp_path / str(k), k) | keys)) for k in (1, 2)
    )
    assert {file for file, _, _ in first ^ second} == {"1-a"}


def test_domain_is_split_by_patient_and_cannot_choose_patients_by_rank(tmp_path: Path) -> None:
    def locate(domain: dict[str, Any]) -> set[tuple[str, str, str]]:
        data = {"use": "domains", "domains": {"own": domain}}
        return locate_files(
            build(
                data,
                topology={"use": "complete", "twins": 1},
                task="universal",
                model={},
                transfer="fedper",
            )
        )

    first, second = (write_patients(tmp_path / str(k), k) for k in (1, 2))
    assert {file for file, _, _ in locate(first) ^ locate(second)} == {"1-a"}
    with pytest.raises(DataError, match="E165"):
        locate(first | {"max_patients": 10})


def test_one_patient_cannot_decide_whether_the_test_set_is_drawn(tmp_path: Path) -> None:
    scans = [replace(make_scans(k)[0], split="train") for k in range(1, 49)]
    assert build(write_cohort(tmp_path / "none", "picture table", scans)).test_samples
    scans += make_scans(49, ["given test"])
    with pytest.raises(DataError, match="E165"):
        build(write_cohort(tmp_path / "one", "picture table", scans))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("folds", [3, "sites"])
def test_private_folds_test_each_patient_once(tmp_path: Path, folds: object) -> None:
    data = write_patients(tmp_path / "ct")
    tested: Counter[str] = Counter()
    for fold in (1, 2, 3):
        places = locate_files(build(data | {"folds": folds, "fold": fold}))
        own = {file for file, _, part in places if part == "test"}
        assert own.isdisjoint(file for file, _, part in places if part in ("train", "validation"))
        tested.update(own)
    assert [*tested.values()] == [1] * 48


def test_run_without_privacy_can_have_the_private_split(tmp_path: Path) -> None:
    data = write_patients(tmp_path / "ct")
    private = locate_files(build(data))
    assert locate_files(build(data | {"per_patient": True}, privacy=None)) == private
    assert (
        locate_files(
            build(data, method="local", **METHODS["gossip_lda"].conditions, exchange="records")
        )
        == private
    )
    assert locate_files(build(data, privacy=None)) != private


@pytest.mark.slow
def test_plain_variant_of_private_comparison_has_the_same_split(tmp_path: Path) -> None:
    data = write_patients(tmp_path / "ct")
    file = tmp_path / "private.yaml"
    file.write_text(
        yaml.safe_dump({**SCENARIO, "data": data, "variants": {"plain": {"privacy": None}}})
    )
    p2pftl.compare(file, seeds=[1], out=tmp_path / "out")
    places = [locate_files(restore_plan(run)) for run in tmp_path.glob("out/*/seed-1")]
    assert places == [locate_files(build(data))] * 2
