"""A DICOM file or table line that joins a sealed folder has no effect on the sealed patients."""

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core.errors import DataError
from p2pftl.data.tables import read_table
from p2pftl.hospital.consortium.experiments import SiteExperiment, find_experiment
from p2pftl.hospital.consortium.sealing import list_cohorts
from p2pftl.hospital.membership.site import open_site
from tests.support.cases import slow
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


def seal_folder(home: Path, data: dict[str, Any]) -> SiteExperiment:
    url = f"--url=https://127.0.0.1:{find_free_port()}"
    command(home, "site", "init", "north", url, "--twin=ct-01=ct/table.csv")
    write_pictures(home.parent / "public", 0, learnable=True, count=100)
    topology = {"use": "complete", "twins": 1}
    made = federate(
        home.parent, sites="north", topology=topology, data=data, **make_private(home.parent)
    )
    join_and_seal(home, home.parent / "lung.federation", read_fingerprint(made))
    return find_experiment(open_site(home / "site"), None)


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
    experiment = seal_folder(home, data)
    _, sealed = list_cohorts(experiment, "run")
    assert len(sealed["ct-01"]) == 6

    write_cohort(tmp_path / "late", layout, [replace(make_scans(9)[0], study="s1")])
    shutil.copytree(tmp_path / "late", home / "ct/1-a/late")
    assert list_cohorts(experiment, "run")[1] == sealed
    assert read_error(p2pftl(home, "site", "seal", "--yes")).startswith(code)
    command(home, "site", "withdraw", "1")
    assert len(list_cohorts(experiment, "run")[1]["ct-01"]) == 5


@pytest.mark.slow
def test_overwriting_one_patients_headers_removes_no_other_patient(tmp_path: Path) -> None:
    home = tmp_path / "north"
    own = make_scans(9, ["long study"])[:6]
    scans = [make_scans(person)[0] for person in range(1, 9)] + own
    data = write_cohort(home / "ct", "dicom accessions", scans) | {"test": 1e-9, "validation": 1e-9}
    experiment = seal_folder(home, data)
    forged = [replace(scan, study=f"s{k}") for k, scan in enumerate(own, 1)]
    write_cohort(tmp_path / "forged", "dicom accessions", forged)
    for file in (tmp_path / "forged").glob("*.dcm"):
        shutil.copy(file, home / "ct")

    catalogue = list_cohorts(experiment, "run")[0]["ct-01"].catalogue
    assert [Path(one.file).name[0] for one in catalogue.samples] == [*"12345678"]
    assert any(note.startswith("6 files left out") for note in catalogue.notes)
    command(home, "site", "withdraw", "1")
    assert len(list_cohorts(experiment, "run")[1]["ct-01"]) == 7


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout", ["picture table", slow("dicom accessions"), slow("labelled volumes")]
)
def test_late_table_line_has_no_effect_on_sealed_patients(tmp_path: Path, layout: str) -> None:
    home = tmp_path / "north"
    scans = [make_scans(person)[0] for person in range(1, 7)]
    data = write_cohort(home / "ct", layout, scans) | {"test": 1e-9, "validation": 1e-9}
    table = home / "ct/table.csv"
    header, *rows = table.read_bytes().splitlines()
    header = header.replace(b"split", b"site,clinic,subset")
    rows = [row + b"A,A,lung" for row in rows]
    table.write_bytes(b"\n".join([header, *rows]))
    experiment = seal_folder(home, data)

    def read_release(*lines: bytes) -> object:
        table.write_bytes(b"\n".join([header, *lines]))
        cohorts, digests = list_cohorts(experiment, "run")
        return digests, [(one.file, one.label) for one in cohorts["ct-01"].shards["ct-01"].train]

    sealed = read_release(*rows)
    without_first = read_release(*rows[1:])
    assert sealed != without_first
    attacks = {
        "open quote": b'"' + rows[0],
        "NUL": rows[0] + b"\0",
        "undefined byte": rows[0] + b"\x81",
        "huge cell": rows[0] + b"x" * 200_000,
        "same file again": rows[0].replace(b"A,A", b"A,B"),
        "mostly ragged": b"x\n" * 9,
        "subset becomes split": rows[0].replace(b"lung", b"test\n") * 9,
        "quote swallows the rest": rows[0].replace(b"lung", b'"lung'),
    }
    for name, line in attacks.items():
        assert read_release(line, *rows) == sealed, name
        assert read_release(line, *rows[1:]) == without_first, name
    command(home, "site", "withdraw", "2")
    assert len(list_cohorts(experiment, "run")[1]["ct-01"]) == 4


@pytest.mark.parametrize("note", ["plain", '"quoted"'])
def test_open_quote_in_last_column_removes_no_later_labels(tmp_path: Path, note: str) -> None:
    file = tmp_path / "labels.csv"
    file.write_text(f'PatientID,label,note\n1,a,"open\n2,b,{note}\n3,b,\n')
    with pytest.raises(DataError, match="E334") as failure:
        read_table(str(file))
    assert failure.value.where == f"{file}:2"


@pytest.mark.slow
def test_table_with_a_new_header_is_refused_until_the_next_seal(tmp_path: Path) -> None:
    home = tmp_path / "north"
    scans = [make_scans(person)[0] for person in range(1, 7)]
    data = write_cohort(home / "ct", "picture table", scans) | {"test": 1e-9, "validation": 1e-9}
    experiment = seal_folder(home, data)
    table = home / "ct/table.csv"
    table.write_text(table.read_text().replace("split", "note", 1))
    with pytest.raises(DataError, match="E334"):
        list_cohorts(experiment, "run")
    command(home, "site", "withdraw", "2")
    command(home, "site", "seal", "--yes")
    cohorts, _ = list_cohorts(experiment, "run")
    assert len({one.patient for one in cohorts["ct-01"].catalogue.samples}) == 5
