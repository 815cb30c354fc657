"""Withdrawing a patient."""

from contextlib import closing
from pathlib import Path

import numpy as np
from typer.testing import CliRunner

from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.volumes import Volumes
from p2pftl.hospital.membership.site import create_site
from p2pftl.hospital.pacs.intake.withdrawal import WithdrawalCounts
from tests.support.cli.app import app
from tests.support.hospital.label_tables import write_table
from tests.support.hospital.pacs_studies import (
    ANSWERS,
    PATIENT,
    encode,
    list_files,
    make_mask,
    make_series,
    open_bench,
)
from tests.support.hospital.withdrawal import withdraw


def test_withdrawal_deletes_all_data_of_patient_and_keeps_other_patients(tmp_path: Path) -> None:
    source = Volumes("", structures={"liver": "liver"})
    mask = make_mask("rtstruct", make_series(), ["liver"], tmp_path / "in")  # has no PatientID
    with open_bench(tmp_path / "site", source, answers=ANSWERS) as bench:
        store = bench.store
        bench.receive(make_series("B"))
        bench.work()
        others = list_files(store.folder)
        bench.receive([*make_series(), mask])
        bench.work()
        bench.receive(make_series(study=1)[:2])
        (store.outgoing / "1.2.dcm").write_bytes(encode(make_series()[0]))
        assert withdraw(store) == WithdrawalCounts(1, 6, 1, 2, 1, False)
        assert list_files(store.folder) == others
        assert bench.receive([make_series(study=2)[0], mask]) == [0] * 2
        assert bench.work() == [("complete", 6)]
        assert len(store.query("SELECT * FROM instances")) == 6
        assert store.query("SELECT * FROM masks") == []


def test_withdrawal_deletes_study_by_corrected_patient_id(tmp_path: Path) -> None:
    with open_bench(tmp_path, answers=ANSWERS) as bench:
        bench.receive(make_series(PatientID="Emergency 7"))
        bench.receive(make_series())
        assert (bench.work(), bench.outcomes) == (
            [("complete", 6)],
            {"corrected": 1, "repeated": 5},
        )
        assert withdraw(bench.store).images == 6
        assert bench.receive(make_series(series=1, PatientID="Emergency 7")[:1]) == [0]
        assert bench.work() == []
        assert list_files(bench.store.studies) == list_files(bench.store.identified) == []


def test_images_of_patient_withdrawn_during_intake_are_not_stored(tmp_path: Path) -> None:
    with open_bench(tmp_path, answers=ANSWERS) as bench:
        bench.receive(make_series())
        feed = bench.twins.ingest_files
        bench.twins.ingest_files = lambda entries: (feed(entries), withdraw(bench.store))  # type: ignore[assignment,method-assign,func-returns-value]
        assert bench.work() == []
        assert list_files(bench.store.studies) == list_files(bench.store.identified) == []


def test_patient_withdrawal_permanently_removes_labels_and_clears_image_cache(
    tmp_path: Path,
) -> None:
    path, kept, gone = tmp_path / "labels.csv", make_series("B", study=1), make_series()
    table = "StudyInstanceUID,label\n"
    table += "".join(f"{own[0].StudyInstanceUID},healthy\n" for own in (kept, gone))
    with open_bench(tmp_path, labels=path) as bench:
        bench.receive(kept)
        assert len(write_table(bench, path, table)) == 2
        cache, folder = str(tmp_path / "cache"), str(bench.store.studies)
        reader = Dicom(folder, 16, "manufacturer", classes=("GE", "SIEMENS"), cache_folder=cache)
        samples = reader.list_samples({}, 0).samples
        before = reader.read(samples).pixels
        bench.receive(gone)
        bench.work()
        assert list_files(tmp_path / "cache")
        withdraw(bench.store)
        assert list_files(tmp_path / "cache") == []
        assert np.array_equal(reader.read(samples).pixels, before)
        assert len(bench.store.query("SELECT * FROM labels")) == 1
        assert len(write_table(bench, path, table + "\n")) == 1


def test_withdraw_command_reads_patient_id_from_stdin_without_printing_it(tmp_path: Path) -> None:
    twins = {"ct-01": {"scanner": {"station": "SYNTH"}}}
    settings = {"name": "a", "via": ["b"], "twins": twins, "pacs": {"callers": ["PACS"]}}
    site = create_site(tmp_path / "site", settings)
    command = ["site", "withdraw", "--site", str(site.folder)]
    with closing(site.open_store()) as store:
        row = "1", "2", store.pseudonymize_patient(PATIENT), "ct-01", 6, 0, 0, "complete"
        store.query("INSERT INTO series VALUES (?, ?, ?, ?, ?, ?, ?, ?)", *row)
        mistyped = CliRunner().invoke(app, [*command, "4711"])
        assert (mistyped.exit_code, "4711" in mistyped.output) == (2, False)
        assert not store.is_withdrawn(store.pseudonymize_patient("4711"), "")
        unknown = CliRunner().invoke(app, [*command, "4711", "--in-advance"])
        assert "nothing deleted" in unknown.output
        assert store.is_withdrawn(store.pseudonymize_patient("4711"), "")
        assert CliRunner().invoke(app, command, input="\n").exit_code != 0
        known = CliRunner().invoke(app, command, input=f"{PATIENT}\n")
        assert (known.exit_code, store.query("SELECT * FROM series")) == (0, [])
    assert "6 images" in known.output
    assert all(mode in known.output for mode in ("privacy:", "secure sum:", "gradient"))
    assert PATIENT not in known.output
