"""Test that a split that may leak gets no verdict, and that caveats stand beside the score."""

from dataclasses import replace

import pytest
from typer.testing import CliRunner

from p2pftl.core.metrics import Metric
from p2pftl.reporting.report.headline_text import describe_gain_over_baseline, list_headline_lines
from p2pftl.reporting.results.evaluation.headline import (
    AUROC,
    LOCAL,
    MAY_LEAK,
    Gain,
    Headline,
    read_headline_score,
)
from p2pftl.reporting.results.run_state import RunState
from tests.support.cli.app import app
from tests.support.data.layouts import make_noise, write_file
from tests.support.runs import run_locally, write_scenario

CLEAR = Headline(AUROC, "own", (0.9, 0.8, 0.95), {LOCAL: Gain((0.7, 0.6, 0.8), (0.2, 0.1, 0.3))})


@pytest.mark.parametrize("may_leak", [False, True])
def test_clear_gain_is_better_only_without_a_leak(may_leak):
    headline = read_headline_score({"headline": replace(CLEAR, may_leak=may_leak).to_dict()})
    _, score, gain = list_headline_lines(headline, RunState())
    assert (MAY_LEAK in score) == may_leak
    assert ("better" in gain) != may_leak
    assert ("better" in describe_gain_over_baseline(headline, LOCAL)) != may_leak


@pytest.mark.parametrize(
    ("metric", "score", "has_caveat"),
    [
        (AUROC, (0.6, 0.49, 0.7), True),
        (AUROC, (0.3, 0.2, 0.4), True),
        (AUROC, (0.6, 0.51, 0.7), False),
        (AUROC, (0.6, None, None), False),
        (Metric("dice", chance=0.0), (0.1, 0.0, 0.2), True),
        (Metric("error", higher_is_better=False, chance=1.0), (0.5, 0.4, 0.6), False),
    ],
)
def test_score_line_names_chance_unless_the_interval_is_beyond_it(metric, score, has_caveat):
    _, line = list_headline_lines(Headline(metric, "all", score), RunState())
    assert ("chance" in line) == has_caveat


def write_pictures(folder, **keys):
    for n in range(48):
        write_file(folder / f"data/{'ab'[n // 24]}/{n // 2}_{n % 2}.png", make_noise(n))
    base = {"seed": 1, "rounds": 1, "topology": {"use": "ring", "twins": 2}}
    data = {"use": "images", "path": "data", "size": 32, **keys}
    return write_scenario(folder, base, data=data, training={"steps": 1})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "may_leak"),
    [
        ({"block": 2}, True),
        ({"manifest": "cases.csv"}, False),
        ({"one_image_per_patient": True}, False),
    ],
)
def test_run_has_the_caveat_without_groups_or_a_declaration(tmp_path, keys, may_leak):
    rows = [f"{'ab'[n // 24]}/{n // 2}_{n % 2}.png,{'ab'[n // 24]},{n // 2}" for n in range(48)]
    (tmp_path / "cases.csv").write_text("\n".join(["file,label,patient", *rows]))
    run = run_locally(write_pictures(tmp_path, **keys), out=tmp_path / "run")
    assert run.summary["headline"]["may_leak"] == may_leak
    assert (MAY_LEAK in run.out) == (MAY_LEAK in run.page) == may_leak
    model = run.folder / "models/ct-01.safetensors"
    words = ["evaluate", str(model), str(tmp_path / "data"), "--out", str(tmp_path / "e")]
    # The file names suggest pairs, but a guess names no patients.
    assert "48 images of 24 blocks" in CliRunner().invoke(app, words).output


@pytest.mark.slow
def test_comparison_of_single_images_has_the_caveat(tmp_path):
    words = ["compare", str(write_pictures(tmp_path)), "--methods", "gossip,local", "--seeds", "1"]
    result = CliRunner().invoke(app, [*words, "--out", str(tmp_path / "c")])
    assert f"optimistic: {MAY_LEAK}" in result.output
    (page,) = (tmp_path / "c").glob("*.html")
    assert f"({MAY_LEAK})" in page.read_text()
