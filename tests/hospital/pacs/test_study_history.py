"""`p2pftl site study` says what became of a study, and has its answers sent again."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from typer.testing import CliRunner

from p2pftl.hospital.membership.site import create_site
from p2pftl.hospital.pacs.intake.withdrawal import withdraw_patient
from p2pftl.twin.quarantine import ScannerStatus
from tests.support.cases import slow
from tests.support.cli.app import app
from tests.support.hospital import pacs_studies as studies
from tests.support.hospital.pacs_studies import (
    ANSWERS,
    PATIENT,
    TWIN,
    Bench,
    make_series,
    open_bench,
)
from tests.support.hospital.received_results import answer

NUMBER = "ACC0815"
SLICES = make_series(AccessionNumber=NUMBER, SeriesNumber=2)


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    pacs = {"callers": ["PACS"], "answers": {"to": ANSWERS.to}}
    twins = {TWIN: {"scanner": {"station": "SYNTH"}}}
    site = create_site(tmp_path / "site", {"name": "a", "via": ["b"], "twins": twins, "pacs": pacs})
    with closing(site.open_store()) as store:
        monkeypatch.setattr(studies, "StudyStore", lambda *_: store)
        with open_bench(site.folder, answers=ANSWERS) as opened:
            opened.receive(SLICES)
            yield opened


def ask(bench: Bench, name: str, *options: str, code: int = 0) -> str:
    words = ["site", "study", "--site", str(bench.store.site), *options]
    result = CliRunner().invoke(app, words, input=f"{name}\n")
    assert result.exit_code == code, result.output
    assert not any(secret in result.output for secret in (NUMBER, PATIENT))
    return " ".join(result.output.split())


def list_answers(bench: Bench) -> list[tuple[str, str]]:
    return [*map(tuple, bench.store.query("SELECT uid, state FROM answers ORDER BY rowid"))]


@pytest.mark.slow
def test_site_study_command_reports_each_processing_stage(bench: Bench) -> None:
    store, uid = bench.store, SLICES[0].StudyInstanceUID
    assert "6 objects not filed" in ask(bench, uid)
    bench.receive(make_series(series=1, SeriesNumber=3, ImagePositionPatient=[0, 0, 9]))
    bench.receive(make_series(series=2, SeriesNumber=4)[:2], is_cut=True)
    bench.work()
    assert ask(bench, uid) == ask(bench, NUMBER)
    for words in ("series 2: 6 images", "waits for a model", "monitoring", "broke off"):
        assert words in ask(bench, NUMBER)
    answer(bench)
    store.query(
        """INSERT INTO labels VALUES (?, '{"label": "healthy"}', this_experiment())""",
        store.pseudonymize_uid(uid),
    )
    store.query("UPDATE selections SET part = 'validation'")
    store.set_scanner_status(TWIN, ScannerStatus(quarantines=((0, None),)))
    for words in ("label: healthy", "for validation", "quarantine", "for the PACS (model model"):
        assert words in ask(bench, NUMBER)
    assert "keeps no study" in ask(bench, "other", code=2)
    ask(bench, "", NUMBER.lower(), code=2)
    withdraw_patient(store, store.query("SELECT patient FROM series")[0][0])
    assert "withdrawn" in ask(bench, NUMBER, code=2)
    assert store.query("SELECT * FROM answer_series") == []


@pytest.mark.parametrize("state", ["refused", slow("sent"), slow("failed"), slow("expired")])
def test_resent_prediction_keeps_same_uid(bench: Bench, state: str) -> None:
    bench.work()
    answer(bench)
    before = list_answers(bench)
    bench.store.query("UPDATE answers SET state = ?", state)
    if state != "refused":
        next(bench.store.outgoing.iterdir()).unlink()
    ask(bench, NUMBER, "--resend")
    assert (len(answer(bench)), list_answers(bench)) == (1, before)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("change", ["model", "originals"])
def test_resent_prediction_gets_new_uid_when_model_or_source_files_changed(
    bench: Bench, change: str
) -> None:
    bench.work()
    answer(bench)
    bench.store.query("UPDATE answers SET state = 'sent'")
    next(bench.store.outgoing.iterdir()).unlink()
    if change == "model":
        bench.store.query("UPDATE answers SET model = 'former'")
    else:
        shutil.rmtree(next(bench.store.originals.iterdir()))
    assert ("send the series again" in ask(bench, NUMBER, "--resend")) == (change == "originals")
    answer(bench)
    bench.receive(SLICES)
    bench.work()
    answer(bench)
    assert [state for _, state in list_answers(bench)] == ["void", "queued"]
