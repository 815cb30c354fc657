"""Test that the scans installed with p2pftl are those that the quickstart would render."""

import io
from dataclasses import replace
from pathlib import Path

import numpy as np
import pydicom
import pytest

from p2pftl.scanner.synthetic.sources.phantom_cache import load_case, render_cases
from p2pftl.scanner.synthetic.sources.shipped_scans import ARCHIVE, read_shipped_scans
from p2pftl.scanner.synthetic.sources.thorax import STEPS_PER_HU
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.scanner.synthetic.quickstart_scans import SCENARIO, list_quickstart_cases, render_scans

STALE = "run python -m tests.scanner.synthetic.quickstart_scans"
# The reconstruction computes in float32, and rounds to whole HU. A value within about 1e-4 HU of
# a half is rounded either way, depending on the processor: up to 2 of 16,384 pixels were seen.
MAX_SHARE_ROUNDED_DIFFERENTLY = 0.002


def assert_same_scan(shipped: bytes, rendered: bytes) -> None:
    """Compare two DICOM files, of which one was computed on another processor."""
    old = pydicom.dcmread(io.BytesIO(shipped))
    new = pydicom.dcmread(io.BytesIO(rendered))
    difference = np.abs(old.pixel_array.astype(int) - new.pixel_array)
    assert difference.max() <= 1, STALE
    assert np.mean(difference > 0) <= MAX_SHARE_ROUNDED_DIFFERENTLY, STALE
    del old.PixelData, new.PixelData
    assert (old.file_meta, old) == (new.file_meta, new), STALE


@pytest.mark.slow
def test_archive_holds_every_scan_of_the_quickstart_in_5_megabytes() -> None:
    names = [case.cache_name for case in list_quickstart_cases()]
    assert len(list(read_shipped_scans(names))) == 240, STALE
    assert ARCHIVE.stat().st_size <= 5_000_000


@pytest.mark.slow
def test_shipped_scans_equal_new_renderings_for_every_scanner_and_class() -> None:
    cases = list_quickstart_cases()
    chosen = list({case.scanner.cache_key: case for case in cases}.values())
    chosen += {case.pathology: case for case in cases}.values()
    assert len(chosen) == 9
    shipped = list(read_shipped_scans(case.cache_name for case in chosen))
    for old, new in zip(shipped, render_scans(chosen), strict=True):
        assert (old.name, old.facts, list(old.files)) == (new.name, new.facts, list(new.files))
        for name in old.files:
            assert_same_scan(old.files[name], new.files[name])


def test_case_with_another_seed_or_dose_is_not_taken_from_the_archive() -> None:
    case = list_quickstart_cases()[0]
    others = [replace(case, seed=7), replace(case, scanner=replace(case.scanner, dose=0.3))]
    assert not list(read_shipped_scans(other.cache_name for other in others))


@pytest.mark.slow
def test_anatomy_of_a_shipped_scan_is_rendered_on_demand_and_cached(tmp_path: Path) -> None:
    scenario = load_scenario(SCENARIO, [f"data.cache={tmp_path}"])
    sample = build_federation(scenario).prepare_data().shards["ct-01"].train[0]
    folder = Path(sample.file).parent
    assert not load_case(folder).arrays
    (case,) = (case for case in list_quickstart_cases() if case.cache_name == folder.name)
    anatomy = scenario.data.source.load_anatomy([sample], case.scanner.slice_mm, case.scanner.kvp)
    (rendered,) = render_cases([case])
    assert anatomy is not None
    assert np.array_equal(anatomy.hu * STEPS_PER_HU, rendered.arrays["anatomy"])
    assert np.array_equal(load_case(folder).arrays["anatomy"], rendered.arrays["anatomy"])
