"""A PACS that stores what it is sent, and forwards the scanners' objects to a node.

    with choose_pacs("builtin")(folder, ["CT01"], node_address) as pacs:
        scanner.send([study], pacs.address)
        pacs.list_series(study.uid)  # later also the answer

What the node sends is stored but not forwarded. What the node does not acknowledge is repeated.
"""

import io
import json
import os
import shutil
import subprocess
import threading
import urllib.request
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any, ClassVar, Self

from pydicom import Dataset, dcmread
from pynetdicom import AE, ALL_TRANSFER_SYNTAXES, AllStoragePresentationContexts, evt
from pynetdicom.sop_class import Verification  # type: ignore[attr-defined]  # made at import

from examples.hospital import network
from examples.hospital.network import HOST, Address
from p2pftl.core.utils.atomic_write import write_atomically

TITLE = "PACS"
BATCH = 100  # objects per association, more than a day of the demo has
QUIET_S = 2  # the nodes' `pacs.quiet_seconds`
# On a busy machine, pynetdicom can lose a reply. The PACS must then abort the association before
# the node answers the paused series as it is, which happens after ten times the quiet time.
REPLY_TIMEOUT_S = 5 * QUIET_S
ORTHANC = shutil.which("Orthanc", path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"]))
DICOMWEB_PLUGIN = Path("/usr/share/orthanc/plugins/libOrthancDicomWeb.so")  # orthanc-dicomweb


class Pacs(ABC):
    """Interface of a PACS, which runs within a `with` block.

    Args:
        folder: its storage, created if missing
        scanners: AE titles of the scanners
        node: where it forwards their objects to
        port: its DICOM port, None for a free one

    Attributes:
        address: where scanners and the node send to
    """

    description: ClassVar[str]

    def __init__(
        self, folder: Path, scanners: list[str], node: Address, port: int | None = None
    ) -> None:
        self.folder, self.scanners, self.node = folder, scanners, node
        self.address = Address(TITLE, port or network.find_free_port())
        self._unsent: deque[str] = deque()
        self._stop, self._held = threading.Event(), threading.Lock()

    def __enter__(self) -> Self:
        self.folder.mkdir(parents=True, exist_ok=True)
        self._stop.clear()
        with ExitStack() as stack:
            self._start(stack)
            forwarder = threading.Thread(target=self._forward_until_stopped, daemon=True)
            forwarder.start()
            stack.callback(forwarder.join)
            stack.callback(self._stop.set)
            self._running = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._running.close()

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Forward what arrives within the `with` block only after it, and so together.

        A node answers a series twice if it comes in two associations with its quiet time between.
        """
        with self._held:
            yield

    @abstractmethod
    def list_series(self, study: str) -> dict[str, str]:
        """Return SeriesInstanceUID -> Modality for a StudyInstanceUID; {} if it is unknown."""

    @abstractmethod
    def read_series(self, study: str, series: str) -> list[Dataset]:
        """Return the objects of a series, in any order."""

    @abstractmethod
    def _start(self, stack: ExitStack) -> None:
        """Start to receive, until `stack` is closed."""

    @abstractmethod
    def _take_arrivals(self) -> list[str]:
        """Return the keys of the objects that scanners have sent since the last call."""

    @abstractmethod
    def _forward(self, keys: list[str]) -> list[str]:
        """Send objects to the node, and return the keys of those that it did not acknowledge."""

    def _forward_until_stopped(self) -> None:
        while not self._stop.is_set():
            with self._held:
                self._unsent += self._take_arrivals()
            batch = [self._unsent.popleft() for _ in range(min(BATCH, len(self._unsent)))]
            left = self._forward(batch) if batch else []
            self._unsent += left  # at the end, so that a refused object holds up no other
            if left or not batch:
                self._stop.wait(1.0 if left else network.POLL_S)


class BuiltInPacs(Pacs):
    """A PACS in this process, with the files STUDY/SERIES/INSTANCE.dcm."""

    description = "the built-in one, on loopback"

    def list_series(self, study: str) -> dict[str, str]:
        files = {file.parent.name: file for file in (self.folder / study).glob("*/*.dcm")}
        return {uid: dcmread(file, stop_before_pixels=True).Modality for uid, file in files.items()}

    def read_series(self, study: str, series: str) -> list[Dataset]:
        return [dcmread(file) for file in (self.folder / study / series).glob("*.dcm")]

    def _start(self, stack: ExitStack) -> None:
        self._arrivals: deque[str] = deque()
        receiver = AE(TITLE)
        receiver.require_calling_aet = [*self.scanners, self.node.title]
        stored = filter(None, (c.abstract_syntax for c in AllStoragePresentationContexts))
        for kind in (Verification, *stored):
            receiver.add_supported_context(kind, ALL_TRANSFER_SYNTAXES)
        handlers: list[Any] = [(evt.EVT_C_STORE, self._store)]
        receiver.start_server((HOST, self.address.port), block=False, evt_handlers=handlers)
        stack.callback(receiver.shutdown)

    def _store(self, event: evt.Event) -> int:
        data = event.dataset
        study, series, instance = data.StudyInstanceUID, data.SeriesInstanceUID, data.SOPInstanceUID
        if not all(uid.is_valid for uid in (study, series, instance)):  # they become a path
            return 0xC000
        file = self.folder / study / series / f"{instance}.dcm"
        file.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(file, event.encoded_dataset())
        if event.assoc.requestor.ae_title in self.scanners:
            self._arrivals.append(str(file))
        return 0

    def _take_arrivals(self) -> list[str]:
        return [self._arrivals.popleft() for _ in range(len(self._arrivals))]

    def _forward(self, keys: list[str]) -> list[str]:
        objects = [dcmread(key) for key in keys]
        left = network.send_once(objects, TITLE, self.node, REPLY_TIMEOUT_S)
        return [data.filename for data in left]


class OrthancPacs(Pacs):
    """Orthanc in a process of its own, steered by its REST API.

    Orthanc 1.10 cannot bind its two ports to loopback. It is told to refuse other machines.
    """

    description = (
        "Orthanc. Its ports are open on all interfaces, but it refuses other machines;"
        " --pacs builtin stays on loopback"
    )

    @property
    def web_url(self) -> str:
        """Base URL of DICOMweb while it runs, if `DICOMWEB_PLUGIN` is installed."""
        return f"http://{HOST}:{self._http_port}/dicom-web"

    def list_series(self, study: str) -> dict[str, str]:
        found = self._find("Series", StudyInstanceUID=study)
        tags = [series["MainDicomTags"] for series in found]
        return {one["SeriesInstanceUID"]: one["Modality"] for one in tags}

    def read_series(self, study: str, series: str) -> list[Dataset]:
        found = self._find("Instance", StudyInstanceUID=study, SeriesInstanceUID=series)
        return [dcmread(io.BytesIO(self._call(f"instances/{one['ID']}/file"))) for one in found]

    def _start(self, stack: ExitStack) -> None:
        if ORTHANC is None:
            raise FileNotFoundError("Orthanc is not installed; Debian's package is orthanc")
        self._http_port, self._last_change = network.find_free_port(), 0
        file, log = self.folder / "orthanc.json", self.folder / "orthanc.log"
        file.write_text(json.dumps(self._make_settings(), indent=2))
        with log.open("ab") as output:
            process = subprocess.Popen(
                [ORTHANC, file],
                stdout=output,
                stderr=output,
                start_new_session=True,
                env=os.environ | {"TCP_NODELAY": "1"},  # else DCMTK waits 40 ms for each object
            )
        stack.callback(network.end_process, process)

        def has_started() -> bool:
            if process.poll() is not None:
                raise ChildProcessError(f"Orthanc has ended; see {log}")
            return network.is_listening(self._http_port)  # which it opens last

        network.wait_until(has_started, "Orthanc to start")

    def _make_settings(self) -> dict[str, Any]:
        storage = str(self.folder.absolute() / "storage")
        senders = {f"scanner{n}": [title, HOST, 104] for n, title in enumerate(self.scanners)}
        return {
            "StorageDirectory": storage,
            "IndexDirectory": storage,
            "HttpPort": self._http_port,
            "HttpThreadsCount": 4,
            "RemoteAccessAllowed": False,
            "Plugins": [str(DICOMWEB_PLUGIN)] if DICOMWEB_PLUGIN.exists() else [],
            "DicomAet": TITLE,
            "DicomPort": self.address.port,
            "DicomModalities": senders | {"node": [self.node.title, HOST, self.node.port]},
            "DicomCheckModalityHost": True,
            "DicomAlwaysAllowEcho": False,
            "DicomAlwaysAllowStore": False,
        }

    def _take_arrivals(self) -> list[str]:
        with suppress(OSError, HTTPException):  # the next call asks for the same changes
            news = json.loads(self._call(f"changes?since={self._last_change}&limit=1000"))
            keys = [
                change["ID"]
                for change in news["Changes"]
                if change["ChangeType"] == "NewInstance"
                and self._call(f"instances/{change['ID']}/metadata/RemoteAET").decode()
                in self.scanners
            ]
            self._last_change = news["Last"]
            return keys
        return []

    def _forward(self, keys: list[str]) -> list[str]:
        try:
            self._call("modalities/node/store", {"Resources": keys, "Synchronous": True})
        except OSError, HTTPException:
            if len(keys) == 1 or not network.is_listening(self.node.port):
                return keys
            return [key for key in keys if self._forward([key])]  # Orthanc does not say which
        return []

    def _find(self, level: str, **query: str) -> Any:
        request = {"Level": level, "Query": query, "Expand": True}
        return json.loads(self._call("tools/find", request))

    def _call(self, path: str, body: object = None) -> bytes:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        data = None if body is None else json.dumps(body).encode()
        url = f"http://{HOST}:{self._http_port}/{path}"
        try:
            with opener.open(url, data, network.PATIENCE_S) as reply:
                return bytes(reply.read())
        except urllib.request.HTTPError as error:
            error.close()
            raise


def choose_pacs(kind: str) -> type[Pacs]:
    """Return the class for "orthanc" or "builtin"."""
    return {"orthanc": OrthancPacs, "builtin": BuiltInPacs}[kind]
