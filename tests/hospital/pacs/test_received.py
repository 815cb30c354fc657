"""Test that a badly labelled series is excluded without affecting the others."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from pydicom.dataset import Dataset

from p2pftl.hospital.membership.site import create_site
from p2pftl.hospital.received import list_received_studies, use_received_studies
from p2pftl.hospital.site_plan import load_site_scenario
from tests.support.hospital.pacs_studies import TWIN, make_series, open_bench

pytestmark = pytest.mark.slow


def list_used(
    folder: Path, studies: Sequence[tuple[list[Dataset], dict[str, str]]], **values: Any
) -> tuple[list[int], tuple[str, ...]]:
    """Receive series with their labels; return the places of those in use, and notes on labels."""
    settings = {"name": "a", "via": ["b"], "pacs": {"callers": ["PACS"]}}
    site = create_site(folder, settings | {"twins": {TWIN: {"scanner": {"station": "SYNTH"}}}})
    values["data"] |= {"use": "dicom", "path": None, "size": 16}
    values |= {"name": "x", "rounds": 2, "topology": {"use": "complete", "twins": 2}}
    scenario = use_received_studies(load_site_scenario(values, folder / "x.yaml"), site, TWIN)
    with open_bench(folder, key=site.keys.exchange) as bench:
        keys = [bench.store.pseudonymize_uid(own[0].SeriesInstanceUID) for own, _ in studies]
        for key, (slices, cells) in zip(keys, studies, strict=True):
            bench.receive(slices)
            bench.store.query(
                "INSERT INTO labels VALUES (?, ?, this_experiment())", key, json.dumps(cells)
            )
        bench.work()
    found = list_received_studies(scenario, site, TWIN)
    used = {Path(sample.file).parent.name for sample in found.catalogue.samples}
    notes = tuple(note for note in found.notes if "left out" in note)
    return [k for k, key in enumerate(keys) if key in used], notes


def test_duplicate_series_with_conflicting_labels_are_both_excluded(tmp_path: Path) -> None:
    studies = [(make_series(f"P{k}", study=k), {"label": "ab"[k % 2]}) for k in range(5)]
    studies.append((make_series("Q", study=0), {"label": "b"}))
    used, notes = list_used(tmp_path, studies, data={"classes": ["a", "b"]})
    assert (used, len(notes)) == ([1, 2, 3, 4], 1)
    assert "E305" in notes[0]


def test_non_binary_multilabel_value_excludes_only_affected_series(tmp_path: Path) -> None:
    values = ("0.0", "1.0", "2.0", "", "1.0")
    studies = [(make_series(f"P{k}", study=k), {"a": a, "b": "1.0"}) for k, a in enumerate(values)]
    used, notes = list_used(tmp_path, studies, data={"targets": ["a", "b"]}, task="multilabel")
    assert (used, len(notes)) == ([0, 1, 3, 4], 1)
    assert "E333" in notes[0]
