"""`p2pftl site pull` against Orthanc, with a kill on the way."""

import signal
import subprocess
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import pytest
from pydicom import dcmread

from examples.hospital.network import is_listening, send_until_stored, wait_until
from examples.hospital.pacs import OrthancPacs
from examples.hospital.scanners import SimulatedCt, Study
from examples.hospital.sites import P2PFTL, federate
from tests.support.hospital.pacs_sites import ALONE, HELD_OUT, WatchedSite
from tests.support.hospital.pacs_studies import list_files

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("only_loopback")]

STUDIES, SLICES = 100, 3


@pytest.fixture(scope="module")
def studies() -> list[Study]:
    """Studies of a scanner that the site no longer has."""
    scanner, when = SimulatedCt("OLD", size=32, slices=SLICES), datetime(2020, 1, 1, tzinfo=UTC)
    studies = [scanner.scan_patient(k, when) for k in range(STUDIES)]
    for k, study in enumerate(studies):
        for data in study.objects:
            data.AccessionNumber = f"00471{k:03}"
    return studies


@pytest.mark.parametrize("has_node", [False, True], ids=["alone", "beside_the_node"])
@pytest.mark.parametrize("protocol", ["C-MOVE", "DICOMweb"])
def test_killed_pacs_pull_resumes_without_losing_or_duplicating_studies(
    tmp_path: Path, studies: list[Study], protocol: str, has_node: bool
) -> None:
    site = WatchedSite(tmp_path / "north", "ct-01", "CT01")
    objects = [data for study in studies for data in study.objects]
    site.create(answers=None)
    rows = [f"{study.objects[0].AccessionNumber},{study.label}" for study in studies]
    rows = ["AccessionNumber,label", *rows, "00471999,native", "00471*,native"]
    (site.home / "cohort.csv").write_text("\n".join(rows))
    federation = federate([site], ALONE, *HELD_OUT, f"live.new_studies={STUDIES}")
    site.check(federation)
    command = [*P2PFTL, "site", "pull", "cohort.csv", "--rate=6000"]
    with ExitStack() as stack:
        pacs = stack.enter_context(OrthancPacs(tmp_path / "orthanc", [], site.address))
        send_until_stored(objects, site.address.title, pacs.address)
        site.set_archive(pacs.web_url if protocol == "DICOMweb" else str(pacs.address))
        if has_node:
            stack.enter_context(site.run_node(federation))
            site.wait("the receiver", lambda: is_listening(site.address.port))
        with subprocess.Popen(command, cwd=site.home) as killed:
            try:
                wait_until(lambda: site.count_studies().received >= 20, "a part of the cohort")
            finally:
                killed.kill()
        assert killed.returncode == -signal.SIGKILL
        before = len(site.query("SELECT 1 FROM pulls WHERE progress = 'fetched'"))
        assert 10 < before < STUDIES
        done = subprocess.run(command, cwd=site.home, capture_output=True, text=True, check=False)
        assert done.returncode == 3, done.stderr
        if has_node:
            site.wait("a cycle with all studies", lambda: site.count_used() == STUDIES)

    assert f"in this run: {STUDIES - before}\n" in done.stdout
    assert "00471" not in done.stdout + done.stderr
    missing = site.home / "cohort.missing.csv"
    listed = [line.split(",")[:2] for line in missing.read_text().splitlines()[1:]]
    assert listed == [["102", "00471999"], ["103", "00471*"]]
    assert site.query("SELECT file, lines FROM pull_problems") == [("cohort.csv", 1)] * 2
    assert missing.stat().st_mode & 0o077 == 0
    series = site.query("SELECT state, images FROM labelled WHERE label IS NOT NULL")
    assert series == [("complete", SLICES)] * STUDIES
    copies = site.folder.glob("pacs/studies/ct-01/*/*")
    pixels = sorted(data.PixelData for data in objects if data.Modality == "CT")
    assert sorted(dcmread(file).PixelData for file in copies) == pixels
    assert list_files(site.folder / "pacs" / "identified") == []
