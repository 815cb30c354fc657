"""DICOM studies without a PatientID satisfy no limit on patients."""

from pathlib import Path
from typing import Any

import pytest

from p2pftl.data.sources.dicom import Dicom
from p2pftl.hospital.admission import validate_and_ask_consent
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.site_page import format_alerts
from p2pftl.hospital.site_plan import read_site_data
from tests.support.cases import slow
from tests.support.hospital.federations import make_private
from tests.support.hospital.label_tables import write_table
from tests.support.hospital.nodes import find_free_port, write_pictures
from tests.support.hospital.pacs_studies import TWIN, encode, make_series, open_bench
from tests.support.hospital.single_site import edit, init, join

PATIENT_IDS = ("ANONYMOUS", "ANONYMOUS", "", *(f"P{number}" for number in range(1, 9)))


@pytest.mark.parametrize("origin", ["scanner", slow("table")])
@pytest.mark.parametrize("is_declared", [False, slow(True)])
def test_scans_without_patient_id_are_excluded_under_dp_unless_declared_distinct(
    tmp_path: Path, origin: str, is_declared: bool
) -> None:
    images = [make_series(study=k, PatientID=name)[2] for k, name in enumerate(PATIENT_IDS)]
    lines = [f"{image.StudyInstanceUID},{'ab'[k % 2]}" for k, image in enumerate(images)]
    table = tmp_path / "studies/labels.csv"
    table.parent.mkdir()
    table.write_text("\n".join(["StudyInstanceUID,label", *lines]))
    init(tmp_path)
    write_pictures(tmp_path / "public", 0, learnable=True, count=100)
    twin: dict[str, Any] = {"one_study_per_patient": is_declared}
    if origin == "scanner":
        pacs = {"callers": ["PACS"], "listen": f"127.0.0.1:{find_free_port()}"}
        edit(tmp_path, twins={TWIN: twin | {"scanner": {"station": "SYNTH"}}}, pacs=pacs)
    else:
        edit(tmp_path, twins={TWIN: twin | {"manifest": str(table)}})
        for number, image in enumerate(images):
            table.with_name(f"{number}.dcm").write_bytes(encode(image))
    data = {"use": "dicom", "classes": ["a", "b"], "size": 16, "test": 0.1, "validation": 0.1}
    join(tmp_path, "site", "service", **make_private(tmp_path) | {"data": data})
    admission = validate_and_ask_consent(
        open_site(tmp_path / "north/site"), tmp_path / "lung.federation", str
    )
    site = admission.site
    if origin == "scanner":
        source = Dicom("", classes=("a", "b"))
        with open_bench(
            site.folder, source, key=site.secret, experiment=site.experiment, labels=table
        ) as bench:
            bench.receive(images)
            bench.work()
            write_table(bench, table, table.read_text())

    catalogue = read_site_data(admission.file, site, admission.folder)[TWIN].catalogue

    assert len({sample.patient for sample in catalogue.samples}) == (11 if is_declared else 8)
    messages = [*catalogue.notes, *format_alerts(site)]
    assert any("one_study_per_patient" in line for line in messages) != is_declared
