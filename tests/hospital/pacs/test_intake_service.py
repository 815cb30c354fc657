"""The intake as a node runs it, over the network."""

import errno
import os
import shutil
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core.errors import P2pftlError
from p2pftl.hospital.membership.certificates import write_identity
from p2pftl.hospital.pacs.intake import filing, worker
from p2pftl.hospital.pacs.intake.service import IntakeService, check_intake
from p2pftl.hospital.pacs.settings import DicomTls, PacsSettings, QaSettings
from p2pftl.hospital.pacs.store import StudyStore
from tests.support.hospital.nodes import find_free_port
from tests.support.hospital.pacs_studies import (
    CALLER,
    KEY,
    PATIENT,
    SCANNERS,
    SOURCE,
    encode,
    list_files,
    make_series,
    send,
)
from tests.support.waiting import PATIENCE

# pynetdicom installs a storescu of its own beside the interpreter
STORESCU = shutil.which("storescu", path=os.defpath) or ""
DCIODVFY = shutil.which("dciodvfy") or ""


@dataclass
class Running:
    intake: IntakeService
    store: StudyStore
    lines: list[str]

    def wait_until(self, condition: Callable[[], Any]) -> None:
        deadline = time.monotonic() + PATIENCE
        while not condition():
            self.intake.raise_thread_error()
            assert time.monotonic() < deadline, self.lines
            time.sleep(0.02)

    def wait_for(self, sql: str, *rows: tuple[Any, ...]) -> None:
        self.wait_until(lambda: {*map(tuple, self.store.query(sql))} == {*rows})


@contextmanager
def run_intake(site: Path, **more: Any) -> Iterator[Running]:
    listen = f"127.0.0.1:{find_free_port()}"
    settings = PacsSettings((CALLER,), listen=listen, quiet_seconds=0.2, **more)
    lines: list[str] = []
    open_store = partial(StudyStore, site, KEY)
    intake = IntakeService(
        settings, SCANNERS, open_store, SOURCE, lambda s, _: lines.append(s), bool
    )
    with intake, closing(open_store()) as store:
        yield Running(intake, store, lines)


@pytest.mark.slow
def test_dicom_receiver_stores_studies_and_counts_rejections(tmp_path: Path) -> None:
    mr = make_series(SOPClassUID="1.2.840.10008.5.1.4.1.1.4")
    with run_intake(tmp_path) as node:
        port = node.intake.port
        assert send(port, make_series(), caller="STRANGER") == []
        assert send(port, mr) == [0] * 6  # a refusal would end the sender's job
        assert send(port, make_series()[:3], abort=True) == [0] * 3
        node.wait_for("SELECT state, images FROM series", ("incomplete", 3))
        assert send(port, make_series()[3:]) == [0] * 3
        node.wait_for("SELECT state, images FROM series", ("complete", 6))
        node.wait_for("SELECT * FROM outcomes", ("caller", 1), ("unneeded", 6), ("aborted", 1))
        assert sum(line.startswith("DICOM") for line in node.lines) == 3
        with pytest.raises(P2pftlError, match="E512"), run_intake(tmp_path):
            pass


@pytest.mark.slow
@pytest.mark.skipif(not (STORESCU and DCIODVFY), reason="DCMTK or dciodvfy is not installed")
def test_series_sent_by_dcmtk_is_deidentified_without_new_validation_errors(tmp_path: Path) -> None:
    def list_errors(path: Path) -> set[bytes]:
        lines = subprocess.run([DCIODVFY, path], capture_output=True).stderr.splitlines()
        assert b"CTImage" in lines
        return {line for line in lines if line.startswith(b"Error")}

    files = [tmp_path / f"{k}.dcm" for k in range(6)]
    for file, data in zip(files, make_series(), strict=True):
        file.write_bytes(encode(data))
    with run_intake(tmp_path) as node:
        address = "-aet", CALLER, "-aec", "P2PFTL", "127.0.0.1", str(node.intake.port)
        subprocess.run([STORESCU, *address, *files], check=True)
        node.wait_for("SELECT state, images FROM series", ("complete", 6))
    assert list_errors(list_files(node.store.studies)[0]) <= list_errors(files[0])


@pytest.mark.slow
def test_dicom_tls_accepts_only_trusted_senders_and_tolerates_idle_connection(
    tmp_path: Path,
) -> None:
    own, pacs, stranger = (tmp_path / name for name in ("a.pem", "b.pem", "c.pem"))
    for file in (own, pacs, stranger):
        write_identity(file, file.name)

    def dial(identity: Path) -> tuple[ssl.SSLContext, None]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_verify_locations(own)
        context.load_cert_chain(identity)
        return context, None

    with run_intake(tmp_path, tls=DicomTls(own, own, pacs)) as node:
        port = node.intake.port
        assert send(port, make_series()) == send(port, make_series(), tls_args=dial(stranger)) == []
        node.wait_for("SELECT * FROM outcomes", ("tls", 2))
        with socket.create_connection(("127.0.0.1", port)):
            assert send(port, make_series(), tls_args=dial(pacs)) == [0] * 6
        node.wait_for("SELECT state, images FROM series", ("complete", 6))


@pytest.mark.slow
def test_dicom_intake_resumes_after_disk_space_is_freed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, PATIENT)

    with run_intake(tmp_path) as node:
        with monkeypatch.context() as patch:
            patch.setattr(filing, "write_atomically", full)
            assert send(node.intake.port, make_series()) == [0] * 6
            node.wait_until(lambda: node.lines)
        node.wait_for("SELECT state, images FROM series", ("complete", 6))
    assert len(node.lines) == 2


@pytest.mark.slow
def test_dicom_intake_worker_error_propagates_without_patient_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker.IntakeWorker, "process_inbox", lambda *_: {}[PATIENT])
    with run_intake(tmp_path) as node, pytest.raises(P2pftlError, match="KeyError") as caught:
        node.wait_until(lambda: False)
    assert PATIENT not in str(caught.value)


@pytest.mark.parametrize(
    ("settings", "code"),
    [
        ({"tls": DicomTls(*[Path(__file__)] * 3)}, "E640"),
        ({"tls": DicomTls(*[Path("missing.pem")] * 3)}, "E640"),
        ({"qa": QaSettings(limits=Path("missing.yaml"))}, "E1"),
        ({"qa": QaSettings(alarm_webhook="ftp://x")}, "E613"),
    ],
)
def test_dicom_intake_check_rejects_invalid_tls_and_qa_settings(
    settings: dict[str, Any], code: str
) -> None:
    with pytest.raises(P2pftlError, match=code):
        check_intake(PacsSettings((CALLER,), **settings), SOURCE)


def test_dicom_intake_check_names_missing_dependency(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "dicomanonymizer", None)
    with pytest.raises(P2pftlError, match=r"E614.*pip install dicom-anonymizer"):
        check_intake(PacsSettings((CALLER,)), SOURCE)


@pytest.mark.slow
def test_dicom_intake_does_not_import_torch() -> None:
    code = "import sys, p2pftl.hospital.pacs.intake.service; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
