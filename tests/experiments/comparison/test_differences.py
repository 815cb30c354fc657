"""A comparison refuses variants that are one experiment, and shows how the others differ."""

from pathlib import Path
from typing import Any

import pytest

from p2pftl.core.errors import UsageError
from p2pftl.experiments.comparison.compare import ComparisonOptions, run_comparison
from p2pftl.experiments.comparison.differences import describe_variants, note_equivalent_variants
from p2pftl.experiments.comparison.methods import load_methods
from p2pftl.experiments.comparison.output.progress_view import ComparisonProgress
from p2pftl.experiments.comparison.run_matrix import expand_grid, load_variants
from p2pftl.experiments.comparison.setting_notes import list_setting_notes
from tests.support.scenario.scenario_files import write

RATES = {"a": {"training": {"lr": 0.1}}, "b": {"training": {"lr": 0.2}}}


@pytest.mark.quick_cases(4)
@pytest.mark.parametrize(
    ("keys", "options", "pair"),
    [
        ({"variants": {"same": {"rounds": 2}}}, {}, "gossip and same"),
        ({"variants": {"a": {"rounds": 3}, "b": {"rounds": 3, "name": "b"}}}, {}, "a and b"),
        ({"variants": {"a": {}, "b": {"training": {"lr": 0.05}}}}, {}, "a and b"),
        ({"variants": RATES}, {"settings": ["training.lr=0.2"]}, "gossip and b"),
        ({"variants": RATES, "tune": {"values": {"training.lr": [1, 2]}}}, {}, "gossip and a"),
        (
            {"method": "local", "variants": {"slow": {"links": {"latency": 1}}}},
            {},
            "local and slow",
        ),
        ({}, {"axes": ["training.lr=1,1.0"]}, "lr-1 and lr-1.0"),
        (
            {"variants": {"a": {"method": "fedavg"}, "b": {"partners": "none", "cloud": "fedavg"}}},
            {},
            "a and b",
        ),
    ],
)
def test_variants_that_are_the_same_experiment_are_refused_before_any_run(
    tmp_path: Path, keys: dict[str, Any], options: dict[str, Any], pair: str
) -> None:
    out = tmp_path / "out"
    with pytest.raises(UsageError, match=f"E613 {pair} are the same"):
        run_comparison(
            ComparisonOptions(write(tmp_path, **keys), out=out, **options), ComparisonProgress
        )
    assert not out.exists()


def test_variant_is_described_by_its_real_differences_from_the_baseline(tmp_path: Path) -> None:
    variants = {
        "longer": {"rounds": 3, "training": {"lr": 0.05}},  # this rate is the default
        "robust": {"method": "gossip_robust", "training": {"loss": "cross_entropy"}},
    }
    rows = describe_variants(load_variants(write(tmp_path, variants=variants), ()), "gossip")
    found = {
        row.name: dict(part.split(": ") for part in row.description.split("; ")) for row in rows
    }
    assert found["longer"] == {"rounds": "3"}
    assert found["robust"].keys() == {"training.steps", "training.epochs", "aggregator"}
    assert found["gossip"] == {
        "rounds": "2",
        "training.steps": "none",
        "training.epochs": "1",
        "aggregator": "weighted_mean",
    }


def test_lists_are_described_by_the_entries_that_not_all_variants_have(tmp_path: Path) -> None:
    def list_outages(last: int) -> list[dict[str, Any]]:
        starts = [*range(0, 40, 4), last]
        return [{"kind": "outage", "twin": "ct-01", "at": at, "until": at + 1} for at in starts]

    outages = list_outages(50)
    variants = {"fewer": {"incidents": outages[:-1]}, "later": {"incidents": list_outages(60)}}
    file = write(tmp_path, incidents=outages, variants=variants)
    base, fewer, later = describe_variants(load_variants(file, ()), "gossip")
    assert base.description == "incidents: also “ct-01 is off from 50 s to 51 s”"
    assert later.description == base.description.replace("50", "60").replace("51", "61")
    assert fewer.description == "incidents: only the common ones"


def test_long_values_that_differ_only_at_their_end_are_described_differently(
    tmp_path: Path,
) -> None:
    outages = [
        {"kind": "outage", "twin": "ct-01", "at": at, "until": at + 1} for at in range(0, 40, 4)
    ]
    swapped = [*outages[:-2], outages[-1], outages[-2]]
    file = write(tmp_path, incidents=outages, variants={"a": {"incidents": swapped}})
    base, variant = describe_variants(load_variants(file, ()), "gossip")
    assert base.description != variant.description
    assert len(base.description) < 160


def test_override_that_a_variant_replaces_is_reported(tmp_path: Path) -> None:
    variants = RATES | {"batch": {"training": {"batch": 4}}, "slow": {"links": {"latency": 1}}}
    overrides = ["training={lr: 0.3}", "rounds=5", "links.latency=1", "variants.slow.rounds=4"]
    rows = load_variants(write(tmp_path, variants=variants), overrides)
    assert [row.scenario.training.lr for row in rows] == [0.3, 0.1, 0.2, 0.3, 0.3]
    assert list_setting_notes(rows, ()) == [
        "a, b: replaces training (--set training={lr: 0.3})",
        "slow: replaces rounds (--set rounds=5)",
    ]


def test_row_with_the_name_of_a_method_reports_its_swapped_policy(tmp_path: Path) -> None:
    rows = load_methods(write(tmp_path, aggregator="median"), (), "gossip,gossip_robust")
    notes = list_setting_notes(rows, ())
    assert "gossip: runs the method gossip (aggregator: median)" in notes
    assert "gossip_robust: runs the method gossip_robust (aggregator: median)" in notes


def test_method_without_gossip_on_a_second_graph_is_noted_as_a_repeat(tmp_path: Path) -> None:
    axes = ["method=gossip,fedavg", "topology.use=ring,complete"]
    rows = note_equivalent_variants(expand_grid(write(tmp_path), (), axes))
    assert [len(row.notes) for row in rows] == [0, 0, 0, 1]
    assert rows[2].name in rows[3].notes[0]
