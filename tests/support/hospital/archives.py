"""An archive with faults on request, reached by C-FIND and C-MOVE or by DICOMweb."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from pydicom.dataset import Dataset
from pydicom.uid import CTImageStorage, ExplicitVRLittleEndian

from p2pftl.hospital.pacs.pull.dimse import FIND, MOVE
from tests.support.hospital.pacs_studies import CALLER, encode, pynetdicom

_RETURNED = {
    "STUDY": (
        "StudyInstanceUID",
        "AccessionNumber",
        "PatientID",
        "PatientName",
        "PatientBirthDate",
    ),
    "SERIES": ("SeriesInstanceUID", "Modality", "SeriesDescription", "BodyPartExamined"),
}


@dataclass
class FakeArchive:
    """It matches as loosely as real ones: with wildcards, and in any case.

    Attributes:
        node_port: where C-MOVE sends to, None if it does not know the node
        withheld: SOPInstanceUIDs that it lists and does not send
        authorization: header that DICOMweb demands
        page: most matches in one reply, of which only DICOMweb gives a warning
        statuses: for the next retrievals, each of which sends the images that are not withheld
        rejections: result, source and reason with which it rejects the next associations
        accepted: text that the header Accept of a retrieval must contain
        counts_instances: whether it lists the number of a series' images
        ending: the last bytes of a multipart reply
        asked, retrieved: the values of all queries, and the UIDs of the series that it has sent
    """

    node_port: int | None
    series: list[list[Dataset]] = field(default_factory=list)
    withheld: set[str] = field(default_factory=set)
    authorization: str | None = None
    page: int = 100
    ignores_offset: bool = False
    statuses: list[int] = field(default_factory=list)
    rejections: list[tuple[int, int, int]] = field(default_factory=list)
    accepted: str = ""
    counts_instances: bool = True
    ending: bytes = b"--end--"
    asked: list[str] = field(default_factory=list)
    retrieved: list[str] = field(default_factory=list)

    def find(self, level: str, keyword: str, value: str) -> Iterator[Dataset]:
        self.asked.append(value)
        for images in self.series:
            if fnmatchcase(images[0].get(keyword).upper(), value.upper()):
                match = Dataset()
                match.update({name: images[0].get(name, "") for name in _RETURNED[level]})
                if self.counts_instances:
                    match.NumberOfSeriesRelatedInstances = len(images)
                studies = [other[0].StudyInstanceUID for other in self.series]
                match.NumberOfStudyRelatedSeries = studies.count(images[0].StudyInstanceUID)
                yield match

    def retrieve(self, uid: str) -> list[Dataset]:
        self.retrieved.append(uid)
        (images,) = (one for one in self.series if one[0].SeriesInstanceUID == uid)
        return [data for data in images if data.SOPInstanceUID not in self.withheld]


@contextmanager
def serve_dimse(archive: FakeArchive) -> Iterator[str]:
    """Yield AE@HOST:PORT."""

    def find(event: Any) -> Iterator[tuple[int, Dataset]]:
        keys = event.identifier
        keyword = "StudyInstanceUID" if keys.StudyInstanceUID else "AccessionNumber"
        found = list(archive.find(keys.QueryRetrieveLevel, keyword, keys.get(keyword)))
        for match in found[: archive.page]:
            yield 0xFF00, match

    def move(event: Any) -> Iterator[Any]:
        yield archive.node_port and "127.0.0.1", archive.node_port
        images = archive.retrieve(event.identifier.SeriesInstanceUID)
        yield len(images)
        if archive.statuses:
            yield archive.statuses.pop(0), None
        yield from ((0xFF00, data) for data in images)

    def answer_request(event: Any) -> None:
        if archive.rejections:
            event.assoc.acse.send_reject(*archive.rejections.pop(0))
            event.assoc.kill()

    entity, evt = pynetdicom.AE(CALLER), pynetdicom.evt
    entity.add_supported_context(FIND)
    entity.add_supported_context(MOVE)
    entity.add_requested_context(CTImageStorage, ExplicitVRLittleEndian)
    handlers = [(evt.EVT_C_FIND, find), (evt.EVT_C_MOVE, move), (evt.EVT_REQUESTED, answer_request)]
    server = entity.start_server(("127.0.0.1", 0), block=False, evt_handlers=handlers)
    try:
        yield f"{CALLER}@127.0.0.1:{server.server_address[1]}"
    finally:
        entity.shutdown()


@contextmanager
def serve_web(archive: FakeArchive) -> Iterator[str]:
    """Yield the base URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.headers["Authorization"] != archive.authorization:
                return self.send_error(401)
            url = urlsplit(self.path)
            path = url.path.split("/")[2:]
            if len(path) == 3:
                if archive.accepted not in self.headers["Accept"]:
                    return self.send_error(406)
                status = archive.statuses.pop(0) if archive.statuses else 200
                parts = (b"--end\r\n\r\n%b\r\n" % encode(d) for d in archive.retrieve(path[2]))
                body = b"".join(parts) + archive.ending
                return self.reply("multipart/related; boundary=end", body, status=status)
            query = dict(parse_qsl(url.query))
            offset = int(query.pop("offset", 0))
            if path:
                found = archive.find("SERIES", "StudyInstanceUID", path[0])
            else:
                (key,) = (pair for pair in query.items() if pair[0] != "includefield")
                found = archive.find("STUDY", *key)
            left = list(found)[0 if archive.ignores_offset else offset :]
            text = json.dumps([match.to_json_dict() for match in left[: archive.page]])
            return self.reply("application/dicom+json", text.encode(), len(left) - archive.page)

        def reply(self, kind: str, body: bytes, more: int = 0, status: int = 200) -> None:
            self.send_response(status)
            if status == 429:
                self.send_header("Retry-After", "77")
            if more > 0:
                self.send_header("Warning", f"299 pacs: There are {more} additional results")
            self.send_header("Content-Type", kind)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
