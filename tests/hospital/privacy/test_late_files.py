"""A DICOM file that joins a sealed folder has no effect on the sealed patients."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from p2pftl.hospital.consortium.experiments import find_experiment
from p2pftl.hospital.consortium.sealing import list_cohorts
from p2pftl.hospital.membership.site import open_site
from tests.support.dirty_cohorts import make_scans, write_cohort
from tests.support.hospital.federations import join_and_seal, make_private
from tests.support.hospital.nodes import (
    federate,
    find_free_port,
    p2pftl,
    read_error,
    read_fingerprint,
    write_pictures,
)
from tests.support.hospital.table_sites import command


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layout", "code"), [("dicom accessions", "E334"), ("dicom volumes", "E306")]
)
def test_late_file_that_fits_two_patients_blocks_only_the_next_seal(
    tmp_path: Path, layout: str, code: str
) -> None:
    home = tmp_path / "north"
    scans = [make_scans(person)[0] for person in range(1, 7)]
    data = write_cohort(home / "ct", layout, scans) | {"test": 1e-9, "validation": 1e-9}
    url = f"--url=https://127.0.0.1:{find_free_port()}"
    command(home, "site", "init", "north", url, "--twin=ct-01=ct/table.csv")
    write_pictures(tmp_path / "public", 0, learnable=True, count=100)
    topology = {"use": "complete", "twins": 1}
    made = federate(tmp_path, sites="north", topology=topology, data=data, **make_private(tmp_path))
    join_and_seal(home, tmp_path / "lung.federation", read_fingerprint(made))
    experiment = find_experiment(open_site(home / "site"), None)
    _, sealed = list_cohorts(experiment, "run")
    assert len(sealed["ct-01"]) == 6

    write_cohort(tmp_path / "late", layout, [replace(make_scans(9)[0], study="s1")])
    shutil.copytree(tmp_path / "late", home / "ct/1-a/late")
    assert list_cohorts(experiment, "run")[1] == sealed
    assert read_error(p2pftl(home, "site", "seal", "--yes")).startswith(code)
    command(home, "site", "withdraw", "1")
    assert len(list_cohorts(experiment, "run")[1]["ct-01"]) == 5
