"""Test the delivery of predictions to the PACS, with faults and a simulated clock."""

import asyncio
import datetime
import gc
import ipaddress
import logging
import operator
import pickle
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import ComprehensiveSRStorage, ImplicitVRLittleEndian, SegmentationStorage
from pynetdicom import AE, evt
from pynetdicom.acse import ACSE

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, P2pftlError, UsageError
from p2pftl.hospital.pacs.answers.link import VERIFICATION, PacsLink
from p2pftl.hospital.pacs.answers.outbox import LONGEST_PAUSE_S, REFUSED_PAUSE_S, Outbox
from p2pftl.hospital.pacs.answers.service import PacsResultService, check_destination
from p2pftl.hospital.pacs.settings import DicomTls, PacsSettings, ResultDestinationSettings
from tests.support.cases import slow
from tests.support.data.ct_volume import SECRET, make_volume, write_series
from tests.support.hospital.answering import SEGMENTATION, TWIN, LoggedStore, Trained, write_images
from tests.support.hospital.nodes import find_free_port
from tests.support.waiting import PATIENCE, wait_for

DAY_S = 86_400
ABORT = -1
NODE = """
import multiprocessing, pickle, sys, time
from concurrent.futures import ProcessPoolExecutor
from p2pftl.hospital.pacs.answers.service import PacsResultService
from p2pftl.hospital.pacs.models import submit_candidate_model
from p2pftl.hospital.pacs.store import StudyStore

site, settings, offer = pickle.load(sys.stdin.buffer)
open_store = lambda: StudyStore(site, b"secret")
with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
    run, store = lambda job: pool.submit(job).result(), open_store()
    submit_candidate_model(open_store, *offer, run, print)
    store.query("REPLACE INTO serving SELECT twin, hash, 0, this_experiment() FROM models")
    store.query("DELETE FROM verdicts")  # it is too small to beat chance
    with PacsResultService(settings, open_store, run, print) as service:
        while not store.query("SELECT 1 FROM answers WHERE state != 'queued'"):
            service.raise_thread_error()
            time.sleep(0.05)
assert "torch" not in sys.modules
"""


@dataclass
class Pacs:
    """A receiver on loopback; `statuses` are its replies by UID, else it stores."""

    stack: ExitStack
    port: int = field(default_factory=find_free_port)
    statuses: dict[str, int] = field(default_factory=dict)
    stored: list[str] = field(default_factory=list)
    associations: set[object] = field(default_factory=set)

    def start(
        self,
        classes: Sequence[str] = (VERIFICATION, ComprehensiveSRStorage, SegmentationStorage),
        caller: str = "P2PFTL",
        tls: DicomTls | None = None,
    ) -> None:
        entity = AE("PACS")
        entity.require_calling_aet = [caller]
        for sop_class in classes:
            entity.add_supported_context(sop_class)
        entity.start_server(
            ("127.0.0.1", self.port),
            block=False,
            ssl_context=tls.make_context(is_server=True) if tls else None,
            evt_handlers=[(evt.EVT_C_STORE, self._store)],
        )
        self.stack.callback(entity.shutdown)
        # pynetdicom fails if it aborts an association that is closing
        self.stack.callback(wait_for, lambda: not entity.active_associations)

    def describe(self, tls: DicomTls | None = None) -> PacsSettings:
        return PacsSettings(
            ("CT",), answers=ResultDestinationSettings(f"PACS@127.0.0.1:{self.port}", tls)
        )

    def _store(self, event: Any) -> int:
        uid = event.request.AffectedSOPInstanceUID
        self.associations.add(event.assoc)
        if (status := self.statuses.get(uid, 0)) == ABORT:
            event.assoc.abort()
            return 0
        self.stored += [uid] * (status in (0, 0xB000))
        return status


@pytest.fixture
def pacs() -> Iterator[Pacs]:
    gc.collect()
    gc.freeze()  # or each collection takes longer than the test
    with ExitStack() as stack:
        stack.callback(gc.collect)  # so that a socket that was left open is blamed on this test
        yield Pacs(stack)


def queue(
    logged_store: LoggedStore, uid: str, created: float = 0.0, kind: str = ComprehensiveSRStorage
) -> None:
    answer = Dataset()
    answer.SOPClassUID, answer.SOPInstanceUID, answer.PatientName = kind, uid, SECRET
    answer.file_meta = FileMetaDataset()
    answer.file_meta.TransferSyntaxUID = ImplicitVRLittleEndian
    answer.save_as(logged_store.store.outgoing / f"{uid}.dcm", enforce_file_format=True)
    logged_store.store.query(
        "INSERT INTO answers VALUES (?, '', 1, '', ?, 'queued', 0, 0)", uid, created
    )


def make_outbox(logged_store: LoggedStore, settings: PacsSettings) -> Outbox:
    return Outbox(
        logged_store.store,
        PacsLink.for_result_destination(settings),
        DAY_S,
        logged_store.say,
        threading.Event(),
    )


def write_identity(
    folder: Path, name: str, address: str = "127.0.0.1", authority: str = ""
) -> DicomTls:
    """Write a certificate that trusts itself; it is self-signed unless it names an authority."""
    key = ec.generate_private_key(ec.SECP256R1())
    signer = ec.generate_private_key(ec.SECP256R1()) if authority else key
    issuer, subject = (x509.Name.from_rfc4514_string(f"CN={n}") for n in (authority or name, name))
    times = datetime.datetime(2020, 1, 1), datetime.datetime(2099, 1, 1)
    host = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(address))])
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), 1, *times)
    certificate = builder.add_extension(host, False).sign(signer, hashes.SHA256())
    pem, file = serialization.Encoding.PEM, folder / f"{name}.pem"
    private = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    file.write_bytes(certificate.public_bytes(pem) + private)
    return DicomTls(file, file, file)


def test_predictions_are_queued_while_pacs_is_down_and_sent_on_recovery(
    logged_store: LoggedStore, pacs: Pacs, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    for uid, created in (("1.3", 3), ("1.1", 1), ("1.2", 2)):
        queue(logged_store, uid, created)
    make_outbox(logged_store, pacs.describe()).process_pending(0)
    outbox = make_outbox(logged_store, pacs.describe())  # as after a restart
    assert not any(outbox.process_pending(now) for now in range(100, 800, 100))
    assert (logged_store.list_states(), len(logged_store.lines)) == (["queued"] * 3, 2)
    pacs.start()
    assert not outbox.process_pending(700 + LONGEST_PAUSE_S - 1)
    assert outbox.process_pending(700 + LONGEST_PAUSE_S)
    assert (pacs.stored, len(pacs.associations)) == (["1.1", "1.2", "1.3"], 1)
    assert (logged_store.list_states(), len(logged_store.lines)) == (["sent"] * 3, 3)
    assert not outbox.process_pending(900)
    assert ([*logged_store.store.outgoing.iterdir()], caplog.text) == ([], "")


@pytest.mark.parametrize(
    ("status", "state", "lines"),
    [
        (0xB000, "sent", 0),
        slow(0xA900, "refused", 1),
        slow(0xC123, "refused", 1),
        slow(0xA700, "queued", 2),
        slow(0x0110, "queued", 2),
        slow(ABORT, "queued", 2),
    ],
)
def test_failed_upload_to_pacs_does_not_block_other_predictions(
    logged_store: LoggedStore, pacs: Pacs, status: int, state: str, lines: int
) -> None:
    pacs.start()
    pacs.statuses["1.1"] = status
    queue(logged_store, "1.1")
    queue(logged_store, "1.2", 1)
    outbox = make_outbox(logged_store, pacs.describe())
    for now in (100, 200, 300):
        outbox.process_pending(now)
    assert (logged_store.list_states(), len(logged_store.lines)) == ([state, "sent"], lines)
    assert (logged_store.store.outgoing / "1.1.dcm").exists() == (state != "sent")


def test_prediction_rejected_by_pacs_is_retried_until_expiry(
    logged_store: LoggedStore, pacs: Pacs
) -> None:
    pacs.start()
    pacs.statuses |= {"1.1": 0xA900, "1.2": 0xA900}
    queue(logged_store, "1.1")
    queue(logged_store, "1.2")
    outbox = make_outbox(logged_store, pacs.describe())
    outbox.process_pending(1)
    del pacs.statuses["1.1"]
    assert not outbox.process_pending(REFUSED_PAUSE_S)
    outbox.process_pending(REFUSED_PAUSE_S + 1)
    assert (logged_store.list_states(), pacs.stored, len(logged_store.lines)) == (
        ["sent", "refused"],
        ["1.1"],
        2,
    )
    outbox.process_pending(DAY_S)
    assert (logged_store.list_states(), [*logged_store.store.outgoing.iterdir()]) == (
        ["sent", "expired"],
        [],
    )


@pytest.mark.parametrize("accepted", [ComprehensiveSRStorage, "1.2.840.10008.5.1.4.1.1.2"])
def test_prediction_is_marked_refused_when_pacs_lacks_its_sop_class(
    logged_store: LoggedStore, pacs: Pacs, accepted: str
) -> None:
    pacs.start([accepted])
    queue(logged_store, "1.1", 0, SegmentationStorage)
    queue(logged_store, "1.2", 1)
    make_outbox(logged_store, pacs.describe()).process_pending(2)
    assert logged_store.list_states() == ["refused", "sent" if pacs.stored else "refused"]
    assert bool(pacs.stored) == (accepted == ComprehensiveSRStorage)


@pytest.mark.parametrize("delay", [0.0, 0.2])
def test_predictions_stay_queued_when_pacs_rejects_connection(
    logged_store: LoggedStore, pacs: Pacs, delay: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = ACSE.send_request  # on a busy machine the rejection is in before its caller goes on
    monkeypatch.setattr(ACSE, "send_request", lambda acse: (send(acse), time.sleep(delay)))
    pacs.start(caller="OTHER")
    queue(logged_store, "1.1")
    make_outbox(logged_store, pacs.describe()).process_pending(1)
    assert (logged_store.list_states(), "P2PFTL" in logged_store.lines[0]) == (["queued"], True)


def test_pacs_outbox_deletes_expired_corrupt_and_orphaned_files(
    logged_store: LoggedStore, pacs: Pacs
) -> None:
    for k in range(4):
        queue(logged_store, f"1.{k}", 10 * k)
    logged_store.store.query("DELETE FROM answers WHERE uid = '1.3'")
    (logged_store.store.outgoing / "1.1.dcm").write_bytes(b"damaged")
    pacs.start()
    make_outbox(logged_store, pacs.describe()).process_pending(DAY_S + 1)
    assert logged_store.list_states() == ["expired", "failed", "sent"]
    assert (pacs.stored, [*logged_store.store.outgoing.iterdir()], len(logged_store.lines)) == (
        ["1.2"],
        [],
        2,
    )


@pytest.mark.parametrize(
    "case", ["trusted", slow("trusted leaf"), slow("not trusted"), slow("of another host")]
)
def test_tls_connection_verifies_pacs_certificate_and_host(
    pacs: Pacs, tmp_path: Path, case: str
) -> None:
    own = write_identity(tmp_path, "node")
    address = "127.0.0.2" if "host" in case else "127.0.0.1"
    server = write_identity(tmp_path, "pacs", address, "hospital" * ("leaf" in case))
    pacs.start(tls=replace(server, trusted=own.certificate))
    settings = pacs.describe(own if case == "not trusted" else replace(own, trusted=server.trusted))
    if case.startswith("trusted"):
        assert "SR and SEG" in check_destination(settings)
    else:
        with pytest.raises(UsageError, match=codes.SITE_CHECK_FAILED):
            check_destination(settings)
    with pytest.raises(UsageError, match=codes.INVALID_SITE):
        check_destination(pacs.describe(replace(own, key=tmp_path / "missing")))


def test_pacs_check_fails_when_unreachable_or_result_formats_unsupported(
    pacs: Pacs, tmp_path: Path
) -> None:
    for tls in (None, write_identity(tmp_path, "node")):
        with pytest.raises(UsageError, match="reached"):
            check_destination(pacs.describe(tls))
    pacs.start([VERIFICATION])
    with pytest.raises(UsageError, match="neither"):
        check_destination(pacs.describe())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["classifier", SEGMENTATION])
def test_prediction_service_sends_result_for_received_series_to_pacs(
    logged_store: LoggedStore,
    pacs: Pacs,
    trained: Callable[[str], Trained],
    tmp_path: Path,
    kind: str,
) -> None:
    pacs.start()
    logged_store.serve(trained(kind))
    loaded = threading.Event()

    def run(job: Callable[[], Any]) -> Any:
        loaded.set()
        return job()

    with PacsResultService(
        pacs.describe(), logged_store.open_store, run, logged_store.say
    ) as service:
        assert loaded.wait(PATIENCE)  # before the first series
        logged_store.receive("1", write_series(tmp_path / "s", make_volume()[0]))
        service.wake_prediction_thread()
        wait_for(lambda: service.raise_thread_error() or logged_store.list_states() == ["sent"])
    assert pacs.stored == [row[0] for row in logged_store.store.query("SELECT uid FROM answers")]


def test_prediction_service_shuts_down_despite_unresponsive_pacs(
    logged_store: LoggedStore, pacs: Pacs
) -> None:
    queue(logged_store, "1.1", time.time())
    with socket.create_server(("127.0.0.1", pacs.port)) as server:
        server.settimeout(PATIENCE)
        with PacsResultService(
            pacs.describe(), logged_store.open_store, operator.call, logged_store.say
        ):
            connection = server.accept()[0]
        with connection:
            connection.setblocking(False)  # the node has hung up, so the end can be read at once
            while connection.recv(4096):
                pass
    assert (logged_store.list_states(), logged_store.lines) == (["queued"], [])


def test_prediction_service_ends_quietly_if_stopping_node_cancels_its_computation(
    logged_store: LoggedStore, pacs: Pacs, trained: Callable[[str], Trained]
) -> None:
    logged_store.serve(trained("classifier"))
    callers: list[threading.Thread] = []

    def cancel(job: Callable[[], Any]) -> Any:
        callers.append(threading.current_thread())
        raise asyncio.CancelledError

    with PacsResultService(
        pacs.describe(), logged_store.open_store, cancel, logged_store.say
    ) as service:
        wait_for(lambda: callers)
        # pytest fails a test in which a thread ends with an exception.
        callers[0].join(PATIENCE)
        service.raise_thread_error()


def test_prediction_service_propagates_background_thread_error(
    logged_store: LoggedStore, pacs: Pacs
) -> None:
    (logged_store.store.folder / "index.sqlite").write_bytes(b"damaged" * 999)
    errors: list[P2pftlError] = []

    def has_failed() -> bool:
        try:
            service.raise_thread_error()
        except CheckpointError as error:
            errors.append(error)
        return bool(errors)

    with PacsResultService(
        pacs.describe(), logged_store.open_store, operator.call, logged_store.say
    ) as service:
        wait_for(has_failed)
    assert errors[0].code == codes.DAMAGED_STATE


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["classifier", "segmentation"])
def test_prediction_service_neither_imports_torch_nor_prints_patient_data(
    logged_store: LoggedStore,
    pacs: Pacs,
    trained: Callable[[str], Trained],
    tmp_path: Path,
    kind: str,
) -> None:
    pacs.start()
    invalid = {"PatientID": SECRET * 20, "StudyInstanceUID": f"1.02.{SECRET}"}
    logged_store.receive("1", write_images(tmp_path / "s", **invalid))
    model = trained(kind)
    given = (
        logged_store.store.site,
        pacs.describe(),
        (TWIN, model.file, 3, model.source, model.samples),
    )
    node = subprocess.run(
        [sys.executable, "-c", NODE],
        input=pickle.dumps(given),
        capture_output=True,
        check=False,
        timeout=PATIENCE,
    )
    assert (node.returncode, node.stderr, logged_store.list_states()) == (0, b"", ["sent"]), (
        node.stdout
    )
    assert SECRET.encode() not in node.stdout
