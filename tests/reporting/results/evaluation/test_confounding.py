"""Test the warning that labels are confounded with the site."""

from pathlib import Path

import numpy as np
import pytest

from p2pftl.core import codes
from p2pftl.reporting.results.evaluation.confounding import (
    assess_live_site_confounding,
    assess_site_confounding,
    measure_site_effect_fraction,
)
from tests.support.policies.striped_sites import run_sites, write_sites

SITES = np.repeat([0, 1], 50)
LABELS = np.repeat([0, 1, 0, 1], [40, 10, 10, 40])


@pytest.mark.parametrize(
    ("counts", "auroc", "warns"),
    [
        ([[40, 10], [80, 20]], 0.5, False),
        ([[30, 20], [20, 30]], 0.6, False),
        ([[40, 10], [10, 40]], 0.8, True),
        ([[50, 0], [0, 50]], 1.0, True),
        ([[20, 20, 0], [20, 20, 0], [0, 0, 9]], 1.0, True),
    ],
)
def test_site_confounding_warns_when_site_prevalence_alone_gives_high_auroc(
    counts, auroc, warns
) -> None:
    found = assess_site_confounding(dict(zip("abc", counts, strict=False)))
    assert (found.site_alone, found.is_inseparable) == (auroc, auroc == 1)
    assert [text[:4] for text in found.list_warnings()] == [codes.SITE_CONFOUNDED] * warns


@pytest.mark.parametrize(
    ("scores", "share"), [(LABELS, 0), (SITES, 1), (LABELS + SITES, 0.375), (0 * SITES, None)]
)
def test_site_share_measures_fraction_of_class_score_gap_explained_by_site(scores, share) -> None:
    assert measure_site_effect_fraction(np.c_[0 * scores, 1.0 * scores], LABELS, SITES) == share


def test_confounding_check_warns_on_site_dependent_scores_and_skips_single_site() -> None:
    assert [*assess_site_confounding({"a": [30, 20], "b": [20, 30]}, 0.2).list_warnings()]
    assert assess_site_confounding({"a": [3, 4], "b": [0, 0]}) is None


def test_confounding_check_of_live_sites_uses_confusion_matrices() -> None:
    found = assess_live_site_confounding({}, {"a": [[40, 0], [10, 0]], "b": [[0, 10], [0, 40]]})
    assert (found.site_alone, found.site_share) == (0.8, 1.0)
    assert assess_live_site_confounding({"a": [4, 5]}, {"a": [[40, 0], [10, 0]]}) is None


@pytest.mark.slow
def test_report_warns_of_scanner_confounding_even_with_random_partition(tmp_path: Path) -> None:
    table = write_sites(tmp_path, patients=10)
    head, *lines = table.read_text("utf-8").splitlines()
    table.write_text("\n".join([head, *(line + "-icu" * (",ill," in line) for line in lines)]))
    summary = run_sites(table, data={"use": "images", "manifest": str(table), "size": 32})
    assert summary["evaluation"]["confounding"]["is_inseparable"]
    assert codes.SITE_CONFOUNDED in (tmp_path / "run" / "report.html").read_text("utf-8")
