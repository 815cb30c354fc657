"""The kind of partition decides which test set leads, and a verdict that differs is shown."""

import re

import numpy as np
import pytest

import p2pftl
from p2pftl.core import codes
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.policies.striped_sites import describe_scenario, write_sites
from tests.support.runs import run_locally, write_scenario
from tests.support.scenario.scenario_files import write

UNLIKE = {"twins": {"ct-01": {"kernel": "bone"}}}


@pytest.mark.parametrize(
    ("keys", "split", "expected"),
    [
        ({}, "iid", False),
        ({"twins": {"ct-01": {"speed": 2}}}, "quantity", False),
        (UNLIKE, "iid", True),
        (UNLIKE | {"method": "pooled"}, "iid", True),
        (UNLIKE, {"use": "dirichlet", "alpha": 5}, False),
    ],
)
def test_simulated_scanners_are_sites_if_unlike_and_without_label_skew(
    keys, split, expected, tmp_path
):
    data = {"use": "synthetic_ct", "patients": 80, "slices": 1, "split": split}
    scenario = load_scenario(write(tmp_path, data=data, **keys))
    assert build_federation(scenario).twins_are_sites == expected


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("split", ["site", "iid"])
def test_partition_table_has_sites_only_if_its_original_split_had(split, tmp_path):
    settings = describe_scenario(write_sites(tmp_path, signal=9, patients=20))
    settings["data"]["split"] = split
    original = build_federation(load_scenario(write_scenario(tmp_path, settings)))
    (tmp_path / "parts.csv").write_text(original.tabulate_partition())
    settings["data"]["split"] = {"use": "table", "path": "parts.csv"}
    repeated = build_federation(load_scenario(write_scenario(tmp_path, settings)))
    assert original.twins_are_sites == repeated.twins_are_sites == (split == "site")


def write_label_skew(folder, **changes):
    """Write a scenario in which each of six twins holds two of six classes."""
    generator = np.random.default_rng(0)
    labels = np.arange(600) % 6
    patterns = generator.normal(128, 10, (6, 16, 16))
    images = generator.normal(patterns[labels], 50).clip(0, 255).astype(np.uint8)
    np.savez(
        folder / "d.npz",
        train_images=images[:300],
        train_labels=labels[:300],
        test_images=images[300:],
        test_labels=labels[300:],
    )
    (folder / "linear_net.py").write_text(
        "from torch import nn\n"
        "def build(classes): return nn.Sequential(nn.Flatten(), nn.Linear(256, classes))"
    )
    data = {"use": "npz", "path": "d.npz", "size": 16, "one_image_per_patient": True}
    settings = {
        "seed": 1,
        "rounds": 6,
        "topology": {"use": "ring", "twins": 6},
        "data": data | {"split": {"use": "pathological", "classes": 2}},
        "model": {"use": "linear_net:build"},
        "training": {"lr": 0.1, "momentum": 0, "batch": 32, "steps": 3},
    }
    return write_scenario(folder, settings, **changes)


@pytest.mark.slow
@pytest.mark.parametrize(("lead", "scope"), [("auto", "all"), ("own", "own")])
def test_run_under_label_skew_shows_both_gains_in_every_output(lead, scope, tmp_path):
    scenario = write_label_skew(tmp_path, local_baseline=True, evaluate={"lead": lead})
    ran = run_locally(scenario, out=tmp_path / "run")
    run = p2pftl.open(ran.folder)
    assert run.headline.scope == scope
    gains = {key: one.gains["local"].difference[0] for key, one in run.headline.by_scope.items()}
    common = ran.summary["mean"]["auroc"] - ran.summary["local_baseline"]["mean"]["auroc"]
    assert gains["all"] == pytest.approx(common, abs=1e-4)
    assert gains["own"] < 0 < gains["all"]
    assert codes.VERDICTS_DIFFER in {finding.code for finding in run.findings}
    for shown in (ran.out + ran.err, ran.page.partition("<details")[0].replace("−", "-")):
        assert all(f"{gain:+.3f}" in shown for gain in gains.values())
        assert codes.VERDICTS_DIFFER in shown


@pytest.mark.slow
def test_comparison_under_label_skew_shows_both_verdicts(tmp_path, capsys):
    scenario = write_label_skew(tmp_path)
    comparison = p2pftl.compare(scenario, methods=["gossip", "local"], out=tmp_path / "c", jobs=1)
    rows = comparison.table.query("variant == 'local'")[:4]
    assert [*rows.metric] == ["auroc", "accuracy", "site_auroc", "site_accuracy"]
    assert list(rows.verdict == "worse") == [True, True, False, False]
    shown = "".join(capsys.readouterr())
    assert re.findall(r"^ +local .* (better|worse|undecided)", shown, re.M) == [*rows.verdict]
    assert codes.VERDICTS_DIFFER in shown
    assert codes.VERDICTS_DIFFER in comparison.report.read_text()


@pytest.mark.slow
@pytest.mark.parametrize(("task", "metric"), [("regression", "mae"), ("multilabel", "auroc")])
def test_score_on_common_test_set_has_an_interval_for_other_tasks(task, metric, tmp_path):
    table = write_sites(tmp_path, signal=6, flipped="west", patients=40)
    text = table.read_text().replace(",ill,", ",1,").replace(",normal,", ",0,")
    table.write_text(text.replace("label", "ill"))
    settings = describe_scenario(table) | {"method": "gossip", "task": task, "local_baseline": True}
    settings["data"] |= {"targets": ["ill"], "split": "iid"}
    ran = run_locally(write_scenario(tmp_path, settings), "--no-report", out=tmp_path / "run")
    headline = p2pftl.open(ran.folder).headline
    assert headline.value == pytest.approx(ran.summary["mean"][metric], abs=1e-5)
    for value, low, high in (headline.score, headline.gains["local"].difference):
        assert low < value < high
    assert headline.other.metric.key == f"site_{metric}"
