"""Test that planted patient identifiers never leave the folder pacs/identified."""

import json
from contextlib import ExitStack
from copy import deepcopy
from pathlib import Path

import pytest
from pydicom.dataset import Dataset

from examples.hospital import sites as hospital
from examples.hospital.network import send_once, send_until_stored
from examples.hospital.pacs import TITLE, BuiltInPacs
from examples.hospital.scanners import Study
from examples.hospital.sites import federate, run_command
from tests.support.canaries import TEXTS, canary, digits, everything, leaks
from tests.support.hospital.pacs_sites import HELD_OUT, Tap, WatchedSite, get_labels, scan_patients

STUDIES = 40
# StationName, model and serial number name the scanner, whose twin must know them.
DEVICE = 0x00020016, 0x00081010, 0x00081090, 0x00181000
PATIENT_ID, REQUEST = 0x00100020, 0x00400275
PLANTED = {tag: canary(tag) for tag in TEXTS if tag not in DEVICE}
UID_ROOT, BIRTH = digits("uid"), "19370419"
KEPT_UIDS = "1.2.840.10008.", f"1.2.{UID_ROOT}."


def plant_canaries(study: Study, number: int, uids: dict[str, str]) -> None:
    for data in study.objects:
        for element in data.iterall():
            # The dose report shares elements with the first slice.
            if element.VR == "UI" and not element.value.startswith(KEPT_UIDS):
                element.value = uids.setdefault(element.value, f"1.2.{UID_ROOT}.{len(uids)}")
        data.file_meta.MediaStorageSOPInstanceUID = data.SOPInstanceUID
        for tag, text in PLANTED.items():
            data.add_new(tag, TEXTS[tag], text)
        data.add_new(REQUEST, "SQ", [item := Dataset()])
        item.RequestedProcedureDescription = PLANTED[REQUEST]
        data.PatientID, data.PatientBirthDate = f"{PLANTED[PATIENT_ID]}{number:02}", BIRTH


def make_bad_objects(image: Dataset) -> list[Dataset]:
    """Return a broken image, one of an unknown scanner, and a scout; the log tells of each."""
    broken, foreign, scout = objects = [deepcopy(image) for _ in range(3)]
    broken.PixelData, foreign.StationName = broken.PixelData[:100], "ANOTHER"
    scout.ImageType = ["ORIGINAL", "PRIMARY", "LOCALIZER"]
    for number, data in enumerate(objects):
        data.SOPInstanceUID += f".{number}"
        data.SeriesInstanceUID += f".{number}"
    return objects


@pytest.mark.slow
def test_patient_identifiers_do_not_leak_into_messages_logs_or_output_files(
    tmp_path: Path, tap: Tap, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable in ("TMPDIR", "P2PFTL_CACHE"):
        (tmp_path / variable).mkdir()
        monkeypatch.setenv(variable, str(tmp_path / variable))
    monkeypatch.setattr(hospital, "P2PFTL", (*hospital.P2PFTL, "-vv"))
    sites = [WatchedSite(tmp_path / f"site{k}", f"ct-0{k}", f"CT0{k}") for k in (1, 2)]
    words = [*PLANTED.values(), UID_ROOT, BIRTH]
    with ExitStack() as stack:
        for site in sites:
            pacs = BuiltInPacs(tmp_path / "archives" / site.twin, [], site.address)
            site.create(answers=stack.enter_context(pacs).address)
        federation = federate(sites, "topology.twins=2", *HELD_OUT)
        for site in sites:
            stack.enter_context(site.run_node(federation))
        for site in sites:
            studies, uids = scan_patients(site.station, STUDIES), dict[str, str]()
            for number, study in enumerate(studies):
                plant_canaries(study, number, uids)
            send_until_stored([d for one in studies for d in one.objects], TITLE, site.address)
            image = studies[0].objects[0]
            assert len(send_once(make_bad_objects(image), TITLE, site.address)) == 1
            site.write_labels(get_labels(studies) | {f"1.2.{UID_ROOT}.999": canary("label")})
        for site in sites:
            site.wait("the answers", lambda site=site: site.count_sent() == STUDIES)
            assert site.query("SELECT images FROM series") == [(3,)] * STUDIES
        running = everything(tmp_path)
        printed = {
            f"{site.twin} {command}": run_command(site.home, "site", command).encode()
            for site in sites
            for command in ("status", "models")
        }
    ended = everything(tmp_path)
    content = ended | {f"running/{n}": text for n, text in running.items() if text != ended.get(n)}
    # The PACS and the table of labels are the hospital's.
    known = "archives/", "labels.csv", "pacs/identified/"
    outside = {name: text for name, text in content.items() if not any(k in name for k in known)}
    whole_values = [image.PatientID, image.StudyInstanceUID, image.SOPInstanceUID]  # for hashes

    assert leaks(outside | printed, [*words, *whole_values, canary("label")]) == []
    # The search finds each canary where it may be, and a name that does leave, also in messages.
    original = next((n, text) for n, text in ended.items() if "identified/series/" in n)
    assert all(leaks(dict([original]), [word]) for word in words)
    for kind in (".message", ".tls", "node.log", "site.html", "report.html", "index.sqlite"):
        assert leaks({"": b"".join(t for n, t in outside.items() if n.endswith(kind))}, ["ct-02"])
    for log in ("site1/node.log", "site1/site/p2pftl.log"):
        assert b"sender=ct-02" in outside[log]
    for kind in ("pacs/studies/", "pacs/scanners/", "cache/", ".safetensors"):
        assert any(kind in name for name in outside), kind
    logs = [text for name, text in ended.items() if "sent/messages-" in name]
    sent = [json.loads(line) for text in logs for line in text.splitlines()]
    assert len([*tap.folder.glob("*.message")]) >= len(sent)
    assert {line["sender"] for line in sent} == {site.twin for site in sites}
