import logging
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from io import BytesIO
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any

import pydicom
import pytest

from p2pftl.core.errors import DataError, UsageError
from p2pftl.hospital.connections import MAX_WAITING_CONNECTIONS
from p2pftl.hospital.pacs.intake.service import check_writable
from p2pftl.hospital.pacs.receiver import receive
from p2pftl.hospital.pacs.receiver.receive import VERIFICATION, Association, DicomReceiver, Refusal
from tests.support.cases import slow
from tests.support.data.ct_file import PIXELS, SECRET, encode, text, uid
from tests.support.floods import count_open, flood
from tests.support.hospital.pacs_studies import send as send_objects
from tests.support.scanner.ct_headers import event, image, report
from tests.support.waiting import NEVER, PATIENCE, wait_for

pynetdicom = pytest.importorskip("pynetdicom", reason="the extra hospital is not installed")

CT_IMAGE, DOSE_REPORT = "1.2.840.10008.5.1.4.1.1.2", "1.2.840.10008.5.1.4.1.1.88.67"
MR_IMAGE, EXPLICIT = "1.2.840.10008.5.1.4.1.1.4", "1.2.840.10008.1.2.1"


def ct(number: int = 1, **more: Any) -> pydicom.FileDataset:
    return pydicom.dcmread(BytesIO(encode(image(number, **more))), force=True)


def send(
    port: int,
    *what: pydicom.Dataset,
    title: str = "P2PFTL",
    caller: str = "CT99",
    contexts: tuple[str, ...] = (CT_IMAGE, DOSE_REPORT),
) -> list[int | None]:
    """Send over one association.

    The statuses, None where no answer came, [] where the association was refused.
    """
    entity = pynetdicom.AE(ae_title=caller)
    for context in contexts:
        entity.add_requested_context(context, "1.2.840.10008.1.2.1")
    link = entity.associate("127.0.0.1", port, ae_title=title)
    if not link.is_established:
        return []
    connection = link.dul.socket.socket
    try:
        return [
            getattr(link.send_c_store(data), "Status", None) if link.is_established else None
            for data in what
        ]
    finally:
        if link.is_established:
            link.release()
        connection.close()  # pynetdicom leaves it open where the other side was quicker


class Kept:
    """A recipient that keeps what it gets in memory."""

    classes: tuple[str, ...] = ()

    def __init__(self) -> None:
        self.objects: list[BytesIO] = []
        self.refusals: list[Refusal] = []

    def store(self, data: bytes, association: Association) -> int:
        self.objects.append(BytesIO(data))
        return receive.SUCCESS

    def record_refusal(self, reason: Refusal, association: Association) -> None:
        if association.requests or reason == "too_large":  # others may be noted after their test
            self.refusals.append(reason)

    def end_association(self, association: Association, is_cut: bool) -> None:
        pass


KEPT = Kept()


@pytest.fixture(autouse=True)
def forget_objects() -> None:
    KEPT.objects.clear()
    KEPT.refusals.clear()


@pytest.fixture(scope="module")
def receiver() -> Iterator[DicomReceiver]:
    """The same for all tests: it takes half a second to end."""
    with DicomReceiver(KEPT, port=0) as receiver:
        yield receiver


def test_dicom_receiver_answers_c_echo(receiver: DicomReceiver) -> None:
    entity = pynetdicom.AE()
    entity.add_requested_context(VERIFICATION)
    link = entity.associate("127.0.0.1", receiver.port, ae_title="P2PFTL")
    assert link.send_c_echo().Status == 0
    link.release()


def test_dicom_receiver_stores_image_and_dose_report_unchanged(receiver: DicomReceiver) -> None:
    one, dose = ct(), report([event()])
    assert send(receiver.port, one, dose) == [0, 0]
    found = {str(data.SOPInstanceUID): data for data in map(pydicom.dcmread, KEPT.objects)}
    assert found[one.SOPInstanceUID].PixelData == one.PixelData
    assert found.keys() == {str(one.SOPInstanceUID), str(dose.SOPInstanceUID)}


def test_dicom_receiver_accepts_enhanced_sr_enhanced_ct_and_secondary_capture(
    receiver: DicomReceiver,
) -> None:
    classes = tuple(f"1.2.840.10008.5.1.4.1.1.{end}" for end in ("88.22", "88.33", "2.1", "7"))
    objects = [report([], instance=f"{name}.1", SOPClassUID=name) for name in classes]
    assert send(receiver.port, *objects, contexts=classes) == [0] * 4
    assert len(KEPT.objects) == 4


@pytest.mark.parametrize(
    "sop_class", [MR_IMAGE, "1.2.840.10008.5.1.4.1.1.104.1", "1.3.12.2.1107.5.9.1"]
)
@pytest.mark.parametrize("syntax", [EXPLICIT, "1.2.840.10008.1.2.4.102"])
def test_dicom_receiver_acknowledges_and_discards_unneeded_sop_classes(
    receiver: DicomReceiver, sop_class: str, syntax: str
) -> None:
    other = ct(tags={0x00080016: ("UI", uid(sop_class))})
    other.file_meta.TransferSyntaxUID = syntax
    assert send_objects(receiver.port, [other, ct()]) == [0, 0]
    assert (len(KEPT.objects), KEPT.refusals) == (1, ["unneeded"])


def test_dicom_receiver_prefers_lossless_syntax_and_rejects_storage_commitment(
    receiver: DicomReceiver,
) -> None:
    entity = pynetdicom.AE()
    entity.add_requested_context(CT_IMAGE, ["1.2.3", "1.2.840.10008.1.2.4.91", EXPLICIT])
    entity.add_requested_context("1.2.840.10008.1.20.1")  # storage commitment
    link = entity.associate("127.0.0.1", receiver.port, ae_title="P2PFTL")
    assert [own.transfer_syntax for own in link.accepted_contexts] == [[EXPLICIT]]
    link.release()


def renamed(request: Any) -> None:
    request.AffectedSOPInstanceUID = "1.2.66"


def of_another_class(request: Any) -> None:
    request.AffectedSOPClassUID = MR_IMAGE


def with_another_content(request: Any) -> None:
    request.DataSet = BytesIO(encode(image(2))[encode(image(2)).index(b"\x08\0\x08\0CS") :])


def with_noise(request: Any) -> None:
    request.DataSet = BytesIO(b"\xff" * 64)


@pytest.mark.parametrize(
    ("change", "status", "reason"),
    [
        (renamed, 0xA900, "mismatch"),
        (of_another_class, 0, "unneeded"),
        (with_another_content, 0xA900, "mismatch"),
        (with_noise, 0xC000, "broken"),
    ],
)
def test_dicom_receiver_discards_object_that_mismatches_its_request(
    receiver: DicomReceiver, change: Callable[[Any], None], status: int, reason: str
) -> None:
    entity = pynetdicom.AE(ae_title="CT99")
    entity.add_requested_context(CT_IMAGE, "1.2.840.10008.1.2.1")
    link = entity.associate("127.0.0.1", receiver.port, ae_title="P2PFTL")
    really = link.dimse.send_msg
    link.dimse.send_msg = lambda request, context: (change(request), really(request, context))
    try:
        assert link.send_c_store(ct()).Status == status
    finally:
        link.release()
    assert KEPT.refusals == [reason]
    assert KEPT.objects == []


def test_dicom_receiver_accepts_image_without_pixel_data(receiver: DicomReceiver) -> None:
    assert send(receiver.port, ct(tags={PIXELS: None})) == [0]
    assert len(KEPT.objects) == 1


def test_dicom_receiver_rejects_oversized_object_as_out_of_resources() -> None:
    with DicomReceiver(KEPT, port=0, limit=len(encode(image())) - 300) as receiver:
        assert send(receiver.port, ct()) == [0xA700]
        assert KEPT.objects == []


def test_dicom_receiver_does_not_buffer_oversized_objects_and_keeps_connection() -> None:
    big, other = ct(), ct(tags={0x00080016: ("UI", uid(MR_IMAGE))})
    big.PixelData = other.PixelData = bytes(2_000_000)
    held = []

    class Measuring(DicomReceiver):
        def on_store(self, event: Any) -> int:
            held.append(len(event.encoded_dataset()))
            return super().on_store(event)

    with Measuring(KEPT, port=0, limit=20_000) as receiver:
        assert send_objects(receiver.port, [big, other, ct()]) == [0xA700, 0, 0]
    assert (KEPT.refusals, len(KEPT.objects)) == (["too_large", "unneeded"], 1)
    assert max(held) < 3 * receive.MAX_PDU_BYTES


def test_dicom_receiver_disconnects_sender_of_oversized_command(
    receiver: DicomReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(receive, "LARGE_OBJECT_BYTES", 200_000)
    entity = pynetdicom.AE()
    entity.add_requested_context(CT_IMAGE)
    link = entity.associate("127.0.0.1", receiver.port, ae_title="P2PFTL")
    with link.dul.socket.socket as connection:
        connection.sendall(3 * (struct.pack(">BxIIBB", 4, 70_006, 70_002, 1, 1) + bytes(70_000)))
        wait_for(lambda: not link.is_alive())
    assert KEPT.refusals == ["too_large"]


def test_dicom_receiver_stores_large_objects_one_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receive, "LARGE_OBJECT_BYTES", 200_000)
    big, inside, most = ct(), [], []
    big.PixelData = bytes(1_000_000)

    class Slow(Kept):
        def store(self, data: bytes, association: Association) -> int:
            inside.append(association)
            time.sleep(0.2)
            most.append(len(inside))
            inside.remove(association)
            return receive.SUCCESS

    with DicomReceiver(Slow(), port=0) as receiver, ThreadPoolExecutor(3) as pool:
        assert [*pool.map(lambda _: send(receiver.port, big), range(3))] == [[0]] * 3
    assert most == [1, 1, 1]


@pytest.mark.parametrize(
    ("greeting", "limit"),
    [
        (b"", MAX_WAITING_CONNECTIONS),
        slow(b"\x01\x00\x00\x00\x01\x00" + bytes(100), MAX_WAITING_CONNECTIONS),
        slow(b"\x01\x00\x00\x01\x00\x00" + bytes(40_000), receive.MAX_OPEN_REQUESTS),
        slow(b"\x01\x00\xff\xff\xff\xff", 0),
    ],
    ids=["silent", "half a request", "half a long request", "a request of 4 GB"],
)
def test_dicom_receiver_stays_available_under_flood_of_incomplete_requests(
    greeting: bytes, limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(receive, "REQUEST_TIMEOUT_S", NEVER)
    monkeypatch.setattr(receive, "IDLE_TIMEOUT_S", NEVER)
    threads = threading.active_count()
    with (
        DicomReceiver(Kept(), port=0) as receiver,
        flood(receiver.port, limit + 40, greeting) as held,
    ):
        wait_for(lambda: count_open(held) <= limit)
        wait_for(lambda: threading.active_count() - threads <= 2 * limit + 1)
        assert send(receiver.port, ct()) == [0]


def test_dicom_receiver_rejects_associations_beyond_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receive, "MAX_ASSOCIATIONS", 1)
    entity = pynetdicom.AE(ae_title="CT99")
    entity.add_requested_context(CT_IMAGE)
    with DicomReceiver(KEPT, port=0) as receiver:
        first = entity.associate("127.0.0.1", receiver.port, ae_title="P2PFTL")
        assert first.is_established
        second = entity.associate("127.0.0.1", receiver.port, ae_title="P2PFTL")
        assert second.is_rejected
        first.release()
        until = time.monotonic() + PATIENCE  # the receiver notices that in a moment
        while not (answers := send(receiver.port, ct())) and time.monotonic() < until:
            time.sleep(0.01)
        assert answers == [0]


def test_dicom_receiver_rejects_wrong_called_ae_title(receiver: DicomReceiver) -> None:
    assert send(receiver.port, ct(), title="OTHER") == []


def test_dicom_receiver_enforces_caller_allowlist() -> None:
    with DicomReceiver(KEPT, port=0, callers=["CT01"]) as receiver:
        assert send(receiver.port, ct(), caller="CT02") == []
        assert send(receiver.port, ct(), caller="CT01") == [0]


def test_dicom_receiver_raises_on_busy_or_invalid_port(receiver: DicomReceiver) -> None:
    with pytest.raises(UsageError, match="E603"):
        DicomReceiver(KEPT, port=receiver.port)
    with pytest.raises(UsageError, match="E603"):
        DicomReceiver(KEPT, port=70_000)


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "10.0.0.1", "example.org"])
def test_dicom_receiver_requires_caller_allowlist_on_non_loopback_host(host: str) -> None:
    with pytest.raises(UsageError, match="E615"):
        DicomReceiver(KEPT, port=0, host=host)


def test_dicom_receiver_without_pynetdicom_raises_with_install_hint(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(__import__("sys").modules, "pynetdicom", None)
    with pytest.raises(UsageError, match=r"E614.*pip install .*pynetdicom"):
        DicomReceiver(KEPT, port=0)


def test_check_writable_raises_on_unwritable_folder(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(DataError, match="E30"):
        check_writable(tmp_path / "file" / "in")


def test_dicom_receiver_close_frees_port_despite_open_connection() -> None:
    receiver = DicomReceiver(KEPT, port=0)
    entity = pynetdicom.AE(ae_title="CT99")
    entity.add_requested_context(CT_IMAGE)
    link = entity.associate("127.0.0.1", receiver.port, ae_title="P2PFTL")
    assert link.is_established
    receiver.close()
    receiver.close()
    with socket.create_server(("127.0.0.1", receiver.port)):
        """Free again."""
    link.abort()


def test_dicom_receiver_does_not_print_received_header_values(
    receiver: DicomReceiver, caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    # caplog also listens to loggers that do not propagate. An application's handler does not.
    handler = BufferingHandler(capacity=100_000)
    with caplog.at_level(logging.DEBUG), ExitStack() as stack:
        logging.getLogger().addHandler(handler)
        stack.callback(logging.getLogger().removeHandler, handler)
        odd = {
            0x00180060: ("DS", text(SECRET)),
            0x00080022: ("DA", text(SECRET)),
            0x00083010: ("UI", text(SECRET)),
        }
        assert send(receiver.port, ct(tags=odd)) == [0]
    receiver_log = [record for record in handler.buffer if record.threadName != "MainThread"]
    assert receiver_log == []
    assert SECRET not in "".join(capfd.readouterr())


def test_dicom_receiver_size_limits_allow_large_slices_and_enhanced_ct() -> None:
    assert receive.LARGE_OBJECT_BYTES > 2 * 2048 * 2048
    assert receive.MAX_OBJECT_BYTES > 2000 * 2 * 512 * 512
