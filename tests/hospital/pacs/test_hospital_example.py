"""The pieces of examples/hospital that need no node: scanners, their story, and the PACS."""

from collections import Counter
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import yaml
from pydicom.uid import generate_uid
from pynetdicom.dimse import DIMSEServiceProvider

from examples.hospital.network import Address, send_once, send_until_stored, wait_until
from examples.hospital.pacs import QUIET_S, TITLE, BuiltInPacs, OrthancPacs, Pacs
from examples.hospital.scanners import CLASSES, SCAN_LENGTH_MM, SimulatedCt, Study
from examples.hospital.sites import SCENARIO, HospitalSite
from examples.hospital.story import MIN_DAYS, Calendar
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.monitor.ingest import DicomIngest
from p2pftl.hospital.pacs.intake.worker import RESTART_QUIET_TIMES
from p2pftl.scanner.qa.lifecycle import compute_device_quality
from p2pftl.scanner.state.text_view import load_twin_log
from p2pftl.twin.quarantine import describe_scanner
from tests.support.hospital.nodes import find_free_port, p2pftl

NOW = datetime(2025, 3, 1, 9, tzinfo=UTC)


def save(study: Study, folder: Path) -> list[Path]:
    folder.mkdir(exist_ok=True)
    files = [folder / f"{data.SOPInstanceUID}.dcm" for data in study.objects]
    for data, file in zip(study.objects, files, strict=True):
        data.save_as(file, enforce_file_format=True)
    return files


@pytest.mark.slow
def test_simulated_ct_images_and_dose_report_are_ingested_as_one_exam(tmp_path: Path) -> None:
    study = SimulatedCt("CT01").scan_patient(0, NOW)
    with DicomIngest(tmp_path / "twins") as ingest:
        results = [ingest.ingest_file(file, "file", 2e9) for file in save(study, tmp_path / "in")]
        ingest.finish_series(2e9)
        ingest.commit()
        (log,) = ingest.logs.values()
    assert Counter(result.outcome for result in results) == {"image": 3, "report": 1}
    assert log.state.get("sync.last_rdsr") == NOW.timestamp()
    assert log.state.get("sync.gaps") == 0
    dlp = study.objects[0].CTDIvol * SCAN_LENGTH_MM / 10
    assert log.state.get("config.dlp_mGy_cm") == pytest.approx(dlp)


@pytest.mark.parametrize("number", [1, 2, 3])
@pytest.mark.slow
def test_hospital_demo_quarantines_only_drifting_scanner_until_recovery(
    tmp_path: Path, number: int
) -> None:
    site = HospitalSite(tmp_path / "north", "siemens-1", f"CT0{number}")
    site.create(answers=Address(TITLE, 104))
    settings = open_site(site.folder).config.pacs
    assert settings is not None
    scanner, calendar, drifts = SimulatedCt(site.station), Calendar(MIN_DAYS), number == 2
    logs, days = site.folder / "pacs" / "scanners", range(1, MIN_DAYS + 1)
    for day in days:
        if drifts:
            scanner.condition = calendar.get_condition(day)
            if day == calendar.service_day:
                site.report_service(calendar.get_time(day, -1))
        save(scanner.scan_phantom(day, calendar.get_time(day)), tmp_path / "in")
        options = "--once", f"--out={logs}", f"--limits={settings.qa.limits}"
        p2pftl(tmp_path, "twin", "watch", "in", *options)
        state = load_twin_log(logs, site.twin).state
        assert state.lifecycle in calendar.get_lifecycles(day, drifts), day
        assert state.get("qa.status") == ("fail" if drifts and day == 5 else "pass")
    doubtful = [
        day
        for day in days
        if describe_scanner(state).was_quarantined(calendar.get_time(day, 1).timestamp())
    ]
    assert doubtful == [4, 5, 6, 7] * drifts
    assert compute_device_quality(state) == 1
    served = [service["t"] for service in state.maintenance]
    assert served == pytest.approx([calendar.get_time(6, -1).timestamp()] * drifts, abs=60, rel=0)


@pytest.mark.slow
def test_hospital_demo_task_is_learnable_from_60_studies(tmp_path: Path) -> None:
    scanner, rows = SimulatedCt("CT01"), ["file,label"]
    for study in (scanner.scan_patient(number, NOW) for number in range(60)):
        files = save(Study(study.objects[:-1]), tmp_path / "ct")
        rows += [f"{file.name},{study.label}" for file in files]
    (tmp_path / "ct" / "labels.csv").write_text("\n".join(rows))
    scenario = yaml.safe_load(SCENARIO.read_text())
    del scenario["live"]
    scenario["data"] |= {"path": "ct", "manifest": "ct/labels.csv", "test": 0.4}
    assert scenario["data"]["classes"] == [*CLASSES]
    (tmp_path / "plain.yaml").write_text(yaml.safe_dump(scenario))
    result = p2pftl(tmp_path, "run", "plain.yaml", "--executor=local", "--out=run")
    accuracy = result.output.partition("\n  accuracy ")[2].split()[0]
    assert float(accuracy) > 85


def check_forwarding(kind: type[Pacs], folder: Path) -> None:
    """Send a study while the node is down, then an answer, then a second study."""
    scanner, address = SimulatedCt("CT01"), Address(TITLE, find_free_port())
    first, second = (scanner.scan_patient(number, NOW) for number in range(2))
    answer = scanner.scan_patient(0, NOW).objects[-1]
    answer.SeriesInstanceUID, answer.SOPInstanceUID = generate_uid(), generate_uid()
    # a second PACS stands in for the node; the one that is tested calls it as PACS
    node = BuiltInPacs(folder / "node", [], address, address.port)

    def has_arrived(study: Study) -> bool:
        series = node.list_series(study.uid)
        return sum(len(node.read_series(study.uid, uid)) for uid in series) >= len(study.objects)

    with kind(folder / "pacs", ["CT01"], Address("P2PFTL", address.port), find_free_port()) as pacs:
        assert send_once(first.objects, "STRANGER", pacs.address) == first.objects
        assert pacs.list_series(first.uid) == {}
        scanner.send([first], pacs.address)
        with node:
            wait_until(lambda: has_arrived(first), "the first study")
            send_until_stored([answer], "P2PFTL", pacs.address)
            scanner.send([second], pacs.address)
            wait_until(lambda: has_arrived(second), "the second study")
        assert sorted(pacs.list_series(first.uid).values()) == ["CT", "SR", "SR"]
        assert sorted(node.list_series(first.uid).values()) == ["CT", "SR"]
        (stored,) = pacs.read_series(first.uid, answer.SeriesInstanceUID)
        assert stored.SOPInstanceUID == answer.SOPInstanceUID


@pytest.mark.slow
def test_demo_pacs_forwards_studies_but_not_predictions_to_node(tmp_path: Path) -> None:
    check_forwarding(BuiltInPacs, tmp_path)


@pytest.mark.live
@pytest.mark.usefixtures("only_loopback")
def test_orthanc_forwards_studies_but_not_predictions_to_node(tmp_path: Path) -> None:
    check_forwarding(OrthancPacs, tmp_path)


@pytest.mark.slow
def test_demo_pacs_delays_forwarding_while_paused(tmp_path: Path) -> None:
    study, port = SimulatedCt("CT01").scan_patient(0, NOW), find_free_port()
    node = BuiltInPacs(tmp_path / "node", [], Address(TITLE, port), port)
    with node, BuiltInPacs(tmp_path / "pacs", ["CT01"], node.address, find_free_port()) as pacs:
        with pacs.hold():
            send_until_stored(study.objects[:1], "CT01", pacs.address)
            with pytest.raises(TimeoutError):
                wait_until(lambda: node.list_series(study.uid), "the first slice", patience=2)
            send_until_stored(study.objects[1:], "CT01", pacs.address)
        wait_until(lambda: len(node.list_series(study.uid)) == 2, "images and dose report")


@pytest.mark.slow
def test_demo_pacs_gives_up_on_lost_reply_before_node_answers_partial_series(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    get_message = DIMSEServiceProvider.get_msg
    timeouts = []

    def lose_first_reply(self: Any, block: bool = False) -> Any:
        found = get_message(self, block)
        if block and not timeouts and self.assoc.requestor.ae_title == TITLE:
            timeouts.append(self.dimse_timeout)
            return None, None  # as after the time limit
        return found

    monkeypatch.setattr(DIMSEServiceProvider, "get_msg", lose_first_reply)
    study = SimulatedCt("CT01").scan_patient(0, NOW)
    port = find_free_port()
    node = BuiltInPacs(tmp_path / "node", [], Address(TITLE, port), port)

    def has_arrived() -> bool:
        return len([*node.folder.rglob("*.dcm")]) == len(study.objects)

    with node, BuiltInPacs(tmp_path / "pacs", ["CT01"], node.address, find_free_port()) as pacs:
        send_until_stored(study.objects, "CT01", pacs.address)
        wait_until(has_arrived, "the whole study")
    assert timeouts[0] < RESTART_QUIET_TIMES * QUIET_S
