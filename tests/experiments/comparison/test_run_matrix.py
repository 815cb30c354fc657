"""Which runs a comparison is made of, and which of them need not run again."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from p2pftl.core.errors import P2pftlError, ScenarioError, UsageError
from p2pftl.experiments.comparison.bounds import apply_seed
from p2pftl.experiments.comparison.run_matrix import (
    RunSpec,
    build_run_specs,
    choose_seeds,
    expand_grid,
    load_variants,
    select_variants,
)
from p2pftl.policies.cloud.clustered import ClusteredFL
from p2pftl.scenario.load import load_scenario
from tests.support.cases import slow
from tests.support.experiments.comparison_scenario import TINY

MANY = ",".join(map(str, range(1, 42)))


@pytest.fixture
def tiny(tmp_path: Path) -> Path:
    path = tmp_path / "tiny.yaml"
    path.write_text(TINY, encoding="utf-8")
    return path


def test_base_scenario_is_first_variant_and_named_after_its_method(tiny: Path) -> None:
    found = load_variants(tiny, ())
    assert [(one.name, one.scenario.name, one.scenario.rounds) for one in found] == [
        ("gossip", "tiny", 3), ("fedavg", "tiny-fedavg", 3), ("more", "tiny-more", 5),
    ]  # fmt: skip
    assert not any(
        one.scenario.local_baseline or one.scenario.variants or one.scenario.seeds for one in found
    )


def test_empty_variant_replaces_base_scenario(tiny: Path) -> None:
    tiny.write_text(TINY.replace("more: {rounds: 5}", "ours: {}"), encoding="utf-8")
    assert [row.name for row in load_variants(tiny, ())] == ["fedavg", "ours"]


def test_select_variants_keeps_requested_order_and_rejects_unknown_name(tiny: Path) -> None:
    chosen = select_variants(load_variants(tiny, ()), "more, fedavg")
    assert [variant.name for variant in chosen] == ["more", "fedavg"]
    with pytest.raises(UsageError, match=r"E613 .*fedavg"):
        select_variants(load_variants(tiny, ()), "fedavgs")


def test_comparison_saves_models_only_on_request(tiny: Path) -> None:
    assert {one.scenario.models for one in load_variants(tiny, ())} == {"none"}
    assert {one.scenario.models for one in load_variants(tiny, ["models=trained"])} == {"trained"}
    rows = load_variants(tiny, ["variants.more.models=all"])
    assert [row.scenario.models for row in rows] == ["none", "none", "all"]


def test_variant_or_grid_point_that_sets_the_seed_is_refused(tiny: Path) -> None:
    with pytest.raises(UsageError, match=r"E613 .*more sets the seed"):
        load_variants(tiny, ["variants.more.seed=9"])
    with pytest.raises(UsageError, match=r"E613 --grid seed=1"):
        expand_grid(tiny, (), ["seed=1,2"])


def test_variant_name_must_be_valid_folder_name(tiny: Path) -> None:
    tiny.write_text(TINY.replace("  more:", '  "..":'), encoding="utf-8")
    with pytest.raises(ScenarioError, match="E125"):
        load_variants(tiny, ())


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        (None, [1, 2]),
        ("1", [1]),
        ("2", [1, 2]),
        ("4", [1, 2, 3, 4]),
        ("7,", [7]),
        ("9,3,5", [9, 3, 5]),
    ],
)
def test_seeds_option_accepts_count_or_list(
    tiny: Path, wanted: str | None, expected: list[int]
) -> None:
    assert choose_seeds(tiny, (), wanted) == expected


def test_comparison_defaults_to_three_seeds_starting_at_scenario_seed(tiny: Path) -> None:
    tiny.write_text(TINY.replace("seeds: [1, 2]", ""), encoding="utf-8")
    assert choose_seeds(tiny, (), None) == [4, 5, 6]
    tiny.write_text(TINY.replace("seeds: [1, 2]", "").replace("seed: 4", ""), encoding="utf-8")
    assert choose_seeds(tiny, (), None) == [1, 2, 3]


@pytest.mark.parametrize("wanted", ["0", "x", "1,1", ",", "1,x", "1001", "-3"])
def test_seeds_option_rejects_invalid_values(tiny: Path, wanted: str) -> None:
    with pytest.raises(UsageError, match="E613"):
        choose_seeds(tiny, (), wanted)


def test_sweep_grid_expands_to_one_variant_per_point(tiny: Path) -> None:
    found = expand_grid(tiny, (), ["rounds=2,3", "data.split={use: dirichlet, alpha: 0.3},iid"])
    assert [one.name for one in found] == [
        "rounds-2_split-dirichlet-alpha-0.3",
        "rounds-2_split-iid",
        "rounds-3_split-dirichlet-alpha-0.3",
        "rounds-3_split-iid",
    ]
    assert [one.scenario.rounds for one in found] == [2, 2, 3, 3]
    assert found[2].scenario == replace(
        load_scenario(
            tiny,
            [
                "variants={}",
                "seeds=[]",
                "local_baseline=false",
                "models=none",
                "rounds=3",
                "data.split={use: dirichlet, alpha: 0.3}",
            ],
        ),
        name=f"tiny-{found[2].name}",
        seed_chosen=False,
    )


def test_sweep_variant_names_stay_unique_after_truncation(tiny: Path) -> None:
    long = "{use: dirichlet, alpha: 0.30000000000000000000000000000000000000000000000000"
    found = [
        one.name for one in expand_grid(tiny, (), [f"data.split={long}1}},{long}2}}", "rounds=2,3"])
    ]
    assert len(set(found)) == 4
    assert all(len(name) <= 64 for name in found)


def test_sweep_reads_seeds_from_scenario_valid_only_with_grid_overrides(tiny: Path) -> None:
    tiny.write_text(f"{TINY}task: detection\n", encoding="utf-8")
    with pytest.raises(P2pftlError):
        choose_seeds(tiny, (), None)
    assert choose_seeds(tiny, (), None, ["task=classification"]) == [1, 2]


@pytest.mark.parametrize(
    ("axes", "code"),
    [
        ([f"rounds={MANY}", f"training.steps={MANY}"],
         "1,681 combinations of settings; allowed: up to 1000"),
        (["rounds"], "E613"), (["=1"], "E613"), (["rounds=1,,2"], "E613"), (["rounds=2,2"], "E613"),
        (["rouds=1,2"], "E109"), (["rounds=1,x"], "E1"),
    ],
)  # fmt: skip
def test_sweep_rejects_malformed_or_oversized_grid(tiny: Path, axes: list[str], code: str) -> None:
    with pytest.raises(P2pftlError, match=code):
        expand_grid(tiny, (), axes)


def all_of(tiny: Path, out: Path, chosen: tuple[int, ...] = (1, 2)) -> list[RunSpec]:
    return build_run_specs(load_variants(tiny, ()), chosen, out, apply_seed)


def finish(cell: RunSpec, status: str = "done") -> None:
    cell.prepare_folder()
    (cell.folder / "scenario.yaml").write_text(cell.scenario_text, encoding="utf-8")
    (cell.folder / "summary.json").write_text(json.dumps({"status": status}), encoding="utf-8")


def test_each_variant_and_seed_pair_gets_its_own_output_paths(tiny: Path, tmp_path: Path) -> None:
    found = all_of(tiny, tmp_path / "out")
    assert [(one.variant, one.seed) for one in found] == [
        (name, seed) for seed in (1, 2) for name in ("gossip", "fedavg", "more")
    ]
    assert (
        len(
            {one.folder for one in found}
            | {one.scenario_file for one in found}
            | {one.log_file for one in found}
        )
        == 18
    )
    assert load_back(found[1], tmp_path) == found[1].scenario


def load_back(cell: RunSpec, folder: Path) -> object:
    file = folder / "back.yaml"
    file.write_text(cell.scenario_text, encoding="utf-8")
    return load_scenario(file)


@pytest.mark.parametrize(
    ("status", "again"),
    [("done", False), slow("degraded", False), slow("interrupted", True), slow("failed", True)],
)
def test_comparison_reruns_interrupted_and_failed_runs_only(
    tiny: Path, tmp_path: Path, status: str, again: bool
) -> None:
    cell = all_of(tiny, tmp_path / "out")[0]
    assert cell.summary is None
    finish(cell, status)
    assert (cell.summary is None) is again


def test_comparison_reruns_only_changed_variants_and_new_seeds(tiny: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    for cell in all_of(tiny, out):
        finish(cell)
    tiny.write_text(
        TINY.replace("[1, 2]", "[1, 2, 3]").replace("  more: {rounds: 5}", "  more: {rounds: 6}"),
        encoding="utf-8",
    )
    left = [
        (cell.variant, cell.seed) for cell in all_of(tiny, out, (1, 2, 3)) if cell.summary is None
    ]
    assert left == [("more", 1), ("more", 2), ("gossip", 3), ("fedavg", 3), ("more", 3)]


def test_clearing_comparison_run_folder_keeps_user_files(tiny: Path, tmp_path: Path) -> None:
    cell = all_of(tiny, tmp_path / "out")[0]
    finish(cell)
    (cell.folder / "notes.txt").write_text("mine")
    cell.prepare_folder()
    assert [entry.name for entry in cell.folder.iterdir()] == ["notes.txt"]
    assert cell.scenario_file.read_text(encoding="utf-8") == cell.scenario_text


def test_setting_changes_one_key_of_policy_that_variant_names(tiny: Path) -> None:
    variant = "{method: clustered, cloud: {use: clustered, gamma: 0}}"
    tiny.write_text(TINY.replace("{rounds: 5}", variant), encoding="utf-8")
    settings = ["variants.more.cloud.after=20", "seeds=[7]"]
    assert choose_seeds(tiny, settings, None) == [7]
    cloud = load_variants(tiny, settings)[-1].scenario.cloud
    assert cloud is not None
    assert cloud.coordinator == ClusteredFL(after=20, gamma=0)
