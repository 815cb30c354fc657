"""Small studies, their C-STORE, and an intake without threads whose clock is an argument."""

import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest
from pydicom import dcmread
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import ExplicitVRLittleEndian, KeyObjectSelectionDocumentStorage

from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.dicom.elements import silence_pydicom
from p2pftl.data.dicom.folder import DicomSource
from p2pftl.data.sources.dicom import Dicom
from p2pftl.hospital.pacs.intake.reception import IncomingDicomHandler
from p2pftl.hospital.pacs.intake.scanner_twins import ScannerTwins
from p2pftl.hospital.pacs.intake.worker import IntakeWorker
from p2pftl.hospital.pacs.receiver.receive import Association
from p2pftl.hospital.pacs.settings import PacsSettings, ResultDestinationSettings, ScannerRule
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.scanner.synthetic.dicom_write import DicomStudy, create_ct_slice, make_uid
from tests.support.data.ct_volume import PIXEL_MM, SLICE_MM, make_volume, write_rtstruct, write_seg

pynetdicom = pytest.importorskip("pynetdicom", reason="the extra hospital is not installed")
pytest.importorskip("dicomanonymizer", reason="the extra hospital is not installed")

PATIENT, CALLER, TWIN, KEY = "Mustermann4711", "PACS", "ct-01", b"k" * 32
SCANNERS = {TWIN: ScannerRule(station="SYNTH")}
SOURCE = Dicom("", classes=("healthy", "Lung nodule"))
ANSWERS = ResultDestinationSettings("PACS@127.0.0.1:104")


def make_series(
    patient: str = PATIENT, study: int = 0, series: int = 0, **elements: Any
) -> list[Dataset]:
    """Return the six slices of `make_volume`, with `elements` set in each."""
    identity = DicomStudy(patient, (patient, study), "F", 50)
    slices = []
    for k, image in enumerate(make_volume(study)[0]):
        data = create_ct_slice(
            image, AcquisitionSettings(), identity, k + 1, k * SLICE_MM, PIXEL_MM
        )
        data.SeriesInstanceUID = make_uid(patient, study, series)
        data.SOPInstanceUID = make_uid(patient, study, series, k)
        data.update(elements)
        slices.append(data)
    return slices


def make_mask(kind: str, slices: Sequence[Dataset], names: Sequence[str], folder: Path) -> Dataset:
    """Return the mask of `make_volume` as "seg" or "rtstruct"; all files stay in `folder`."""
    folder.mkdir(parents=True, exist_ok=True)
    paths = [folder / f"{k}.dcm" for k in range(len(slices))]
    for path, data in zip(paths, slices, strict=True):
        path.write_bytes(encode(data))
    with silence_pydicom():
        write = write_seg if kind == "seg" else write_rtstruct
        write(folder / "mask.dcm", paths, make_volume()[1], names)
    mask = dcmread(folder / "mask.dcm")
    mask.Manufacturer = "A workstation"
    return mask


def make_rejection_note(objects: Sequence[Dataset], title: str = "113038") -> Dataset:
    """Return a Key Object Selection document that names objects of one study."""

    def make_item(**elements: Any) -> Dataset:
        item = Dataset()
        item.update(elements)
        return item

    references = [make_item(ReferencedSOPInstanceUID=one.SOPInstanceUID) for one in objects]
    note = make_item(
        SOPClassUID=KeyObjectSelectionDocumentStorage,
        SOPInstanceUID=make_uid("note"),
        SeriesInstanceUID=make_uid("notes"),
        Modality="KO",
        ConceptNameCodeSequence=[make_item(CodeValue=title, CodingSchemeDesignator="DCM")],
        ContentSequence=[make_item(ReferencedSOPSequence=[one]) for one in references],
    )
    for keyword in ("PatientID", "StudyInstanceUID", "AccessionNumber"):
        setattr(note, keyword, objects[0].get(keyword))
    note.file_meta = FileMetaDataset()
    note.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
    return note


def encode(data: Dataset) -> bytes:
    """Return the file of a data set."""
    data.save_as(file := BytesIO(), enforce_file_format=True)
    return file.getvalue()


def send(
    port: int, objects: Sequence[Dataset], caller: str = CALLER, abort: bool = False, **more: Any
) -> list[int | None]:
    """Send by C-STORE over one association; return the statuses, [] if it was refused."""
    entity = pynetdicom.AE(ae_title=caller)
    for context in {(data.SOPClassUID, data.file_meta.TransferSyntaxUID) for data in objects}:
        entity.add_requested_context(*context)
    sockets = []  # pynetdicom leaves its socket open where the other side was quicker
    opened = (pynetdicom.evt.EVT_CONN_OPEN, lambda e: sockets.append(e.assoc.dul.socket.socket))
    link = entity.associate("127.0.0.1", port, ae_title="P2PFTL", evt_handlers=[opened], **more)
    try:
        if not link.is_established:
            return []
        return [getattr(link.send_c_store(data), "Status", None) for data in objects]
    finally:
        if link.is_established:
            link.abort() if abort else link.release()
        for connection in sockets:
            connection.close()


@dataclass
class Bench:
    """The parts of an intake, with the lines of its log and the calls of `on_complete`."""

    store: StudyStore
    reception: IncomingDicomHandler
    worker: IntakeWorker
    twins: ScannerTwins
    lines: list[str] = field(default_factory=list)
    completions: list[None] = field(default_factory=list)

    def receive(
        self, objects: Sequence[Dataset | bytes], is_cut: bool = False, caller: str = CALLER
    ) -> list[int]:
        """Take objects as from one association, and return their statuses."""
        association = Association("127.0.0.1", caller)
        files = [data if isinstance(data, bytes) else encode(data) for data in objects]
        statuses = [self.reception.store(file, association) for file in files]
        self.reception.end_association(association, is_cut)
        return statuses

    def work(self, later: float = 31.0) -> list[tuple[str, int]]:
        """Work as if it were `later` seconds from now; return state and images of each series."""
        while not self.worker.process_inbox(time.time() + later):
            pass
        sql = "SELECT cohort.state, cohort.images FROM cohort JOIN series USING (key)"
        return [*map(tuple, self.store.query(f"{sql} ORDER BY series.rowid"))]

    @property
    def outcomes(self) -> dict[str, int]:
        self.worker.log.save_counts(self.store)
        return {row[0]: row[1] for row in self.store.query("SELECT * FROM outcomes")}


@contextmanager
def open_bench(
    site: Path,
    source: DicomSource = SOURCE,
    scanners: dict[str, ScannerRule] = SCANNERS,
    key: bytes = KEY,
    experiment: str = "",
    **settings: Any,
) -> Iterator[Bench]:
    """Open an intake with a quiet time of 30 s."""
    lines: list[str] = []
    completions: list[None] = []
    pacs = PacsSettings((CALLER,), **settings)

    def say(line: str, tone: str) -> None:
        lines.append(line)

    with (
        closing(StudyStore(site, key, experiment)) as store,
        ScannerTwins(pacs, {}, store, say) as twins,
    ):
        worker = IntakeWorker(
            pacs, source, store, twins, say, lambda: completions.append(None), time.time()
        )
        reception = IncomingDicomHandler(scanners, store, worker.inbox, worker.log)
        yield Bench(store, reception, worker, twins, lines, completions)


def list_files(folder: Path) -> list[Path]:
    return sorted(path for path in folder.rglob("*") if path.is_file())
