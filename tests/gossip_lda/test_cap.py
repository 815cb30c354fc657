"""Test and attack the rule that no site weighs more than all others together."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

import p2pftl
from p2pftl.gossip_lda.checks import MIN_SITES_FOR_CAP, Checks, validate_and_detect_poisoning
from p2pftl.gossip_lda.record import FactorRecord, add_blocks
from p2pftl.learning.lda.class_statistics import REGRESSION
from p2pftl.learning.lda.site_rows import SiteRows
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.reporting.results.lda_provenance import RecordTracker
from p2pftl.topology.topologies import Ring
from p2pftl.twin.security.keys import KeyStore
from tests.support.learning.blobs import blobs
from tests.support.policies.lda_sites import draw_site, fit_pooled, get_head, get_last, make_sites
from tests.support.toys import simulate


def make_record(counts: Sequence[int], classes: int = 2) -> FactorRecord:
    """Return a record with the given number of images in each block."""
    labels = np.arange(max(counts)) % classes
    embeddings = np.random.default_rng(counts).normal(size=(len(labels), 4))
    values = embeddings[:, :1].copy() if classes == REGRESSION else None
    rows = SiteRows(embeddings, labels, np.arange(len(labels)), None, classes, values)
    return FactorRecord.from_rows(*((rows, np.arange(len(labels)) < count) for count in counts))


def make_small_sites(count: int, *blocks: int, classes: int = 2) -> dict[str, FactorRecord]:
    return {f"small {k}": make_record(blocks, classes) for k in range(count)}


def count_used_images(
    records: Mapping[str, FactorRecord], suspects: Any = "name", **owners: str
) -> list[float]:
    """Return the weighted number of images in each block of the total."""
    checks = Checks(None, False, {}, owners=owners)
    weights = validate_and_detect_poisoning(records, checks, suspects).weights
    total = add_blocks([records[name] for name in weights], [*weights.values()])
    return [round(block.count_images()) for block in total.blocks]


@pytest.mark.parametrize("classes", [2, 3, REGRESSION])
@pytest.mark.parametrize("suspects", ["name", None])
def test_huge_record_weighs_as_much_as_all_others(classes: int, suspects: Any) -> None:
    records = make_small_sites(4, 30, classes=classes) | {"huge": make_record([6000], classes)}
    assert count_used_images(records, suspects) == [240]


def test_record_with_at_most_half_of_the_images_is_not_capped() -> None:
    assert count_used_images(make_small_sites(4, 30) | {"large": make_record([119])}) == [239]


@pytest.mark.parametrize("small", range(MIN_SITES_FOR_CAP))
def test_large_peer_keeps_its_weight_only_among_few_sites(small: int) -> None:
    records = make_small_sites(small, 30) | {"large": make_record([600])}
    is_capped = small + 1 == MIN_SITES_FOR_CAP
    assert count_used_images(records) == [60 * small if is_capped else 600 + 30 * small]


@pytest.mark.parametrize("suspects", ["name", "drop"])
def test_forger_gains_no_weight_by_running_several_twins(suspects: str) -> None:
    forged = {name: make_record([3000]) for name in "abcde"}
    owners = dict.fromkeys(forged, "forger")
    assert count_used_images(make_small_sites(4, 30) | forged, suspects, **owners) == [240]


def test_twins_of_one_site_do_not_count_as_several_sites() -> None:
    small = make_small_sites(6, 30)
    owners = dict.fromkeys(small, "clinic")
    assert count_used_images(small | {"large": make_record([600])}, **owners) == [780]


def test_each_label_is_capped_by_its_own_counts() -> None:
    records = make_small_sites(4, 100, 10, 0) | {"forger": make_record([300, 300, 300])}
    assert count_used_images(records) == [700, 80, 300]


def test_refused_record_does_not_raise_the_cap() -> None:
    records = make_small_sites(4, 30) | {name: make_record([3000]) for name in ("huge", "refused")}
    verdict = validate_and_detect_poisoning(records, Checks(None, False, {"refused": 9}), None)
    assert verdict.shares["huge"] == pytest.approx(0.5)


@pytest.mark.parametrize(
    ("suspects", "large", "capped"),
    [
        ("name", ("ct-02",), ("ct-02",)),
        ("name", ("ct-02", "ct-04"), ("ct-02", "ct-04")),
        ("ignore", ("ct-02",), ()),
    ],
)
@pytest.mark.slow
def test_twins_agree_on_capped_head_and_say_that_it_is_not_pooled(
    suspects: str, large: tuple[str, ...], capped: tuple[str, ...], tmp_path: Path
) -> None:
    topology = Ring(twins=6)
    names = topology.build(1).names
    cohorts = {name: draw_site(name, 400 if name in large else 20) for name in names}
    studies = {name: partial(lambda name, _: cohorts[name], name) for name in names}
    run = make_sites(topology, suspects=suspects, studies=studies)
    ring = replace(run.keys.ring, sites=dict.fromkeys(large, "large site"))
    outcome = simulate(replace(run, keys=KeyStore(ring, run.keys.private)), tmp_path)

    merges = get_last(outcome)
    assert len({vector.tobytes() for vector in outcome.vectors.values()}) == 1
    assert {merge.capped for merge in merges.values()} == {capped}
    head = merges["ct-01"].temperature * get_head(outcome.vectors["ct-01"])
    assert np.allclose(head, fit_pooled([*cohorts.values()]), atol=2e-3) == (not capped)
    tracker = RecordTracker()
    tracker.record_merge(merges["ct-01"])
    assert ("ct-02" in tracker.describe_capped_records()) == bool(capped)


@pytest.mark.slow
def test_run_with_capped_site_says_so_in_output_report_and_model_card(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    lines = ["file,label,patient,scanner"]
    for number, pixels in enumerate(blobs(160, 16).pixels):
        Image.fromarray(pixels).save(tmp_path / f"{number}.png")
        lines.append(f"{number}.png,{'ab'[number % 2]},p{number},site-{min(number // 10, 4)}")
    (tmp_path / "table.csv").write_text("\n".join(lines))
    data = {"use": "images", "manifest": str(tmp_path / "table.csv"), "size": 16}
    scenario = {
        "seed": 1,
        "rounds": 1,
        "method": "gossip_lda",
        "topology": {"use": "complete", "names": [f"site-{k}" for k in range(5)]},
        "data": data | {"split": "scanner"},
    }
    p2pftl.run(scenario, executor="local", out=tmp_path / "run", report=False, quiet=True)
    run = load_run(tmp_path / "run")
    assert run.summary["status"] == "done"
    assert run.summary["records"]["site-0"]["capped"] == ["site-4"]
    note = run.state.records.describe_capped_records()
    assert note in capsys.readouterr().out
    assert note in [finding.text for finding in run.findings]
    assert note in p2pftl.load_model(tmp_path / "run/models/site-0.safetensors").card["caveats"]
