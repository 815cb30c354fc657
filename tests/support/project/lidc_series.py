"""Made-up series for LIDC's annotations, and a local bucket that serves them."""

from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.parse import parse_qs, urlsplit

import numpy as np
from PIL import Image, ImageDraw

from studies.lidc.annotations import Reading, Scan, group_readings
from studies.lidc.series import Series
from tests.support.data.hospital import make_slice, save

LUNG_HU, NODULE_HU = -800, 50


def outline(x: int, y: int, rating: int = 5, z: float = -10.0) -> Reading:
    """Return a reading of 20 columns x 10 rows at z, and of less on the slices beside it."""
    corners = np.array([[-1.0, -1], [1, -1], [1, 1], [-1, 1]])
    halves = {z - 2: (2, 2), z: (10, 5), z + 2: (3, 3)}
    return Reading(rating, {at: [corners * half + (x, y)] for at, half in halves.items()})


def make_series(patient: int, *readings: Reading, vendor: str = "SIEMENS", mm: float = 2) -> Series:
    scan = Scan(mm, 0.5, 1, group_readings(readings or [outline(128, 320)] * 3, 0.5))
    return Series(f"1.{patient}.{len(readings)}", f"P{patient}", vendor, "M", 3, 100, scan)


def write_series(series: Series, folder: Path, **tags: Any) -> None:
    """Write the outlined slices with filled outlines, and two columns of bright padding."""
    readings = [reading for nodule in series.scan.nodules for reading in nodule.readings]
    for number, z in enumerate(sorted({z for r in readings for z in r.outlines}), 1):
        mask = Image.new("1", (512, 512))
        for points in (p for r in readings for p in r.outlines.get(z, ()) if len(p) > 1):
            ImageDraw.Draw(mask).polygon(points.ravel().tolist(), fill=1)
        hu = np.where(mask, NODULE_HU, LUNG_HU)
        hu[:, :2] = 3000
        data = make_slice(hu, 2, 1, number, ImagePositionPatient=[0, 0, z], KVP=120, **tags)
        data.add_new("PixelPaddingValue", "US", 3000 + 1024)
        data.InstanceNumber = number
        save(data, folder / f"{number}.dcm")


@contextmanager
def serve_bucket(folder: Path) -> Iterator[str]:
    """Serve the files of a folder as any series of an S3 bucket, and yield the address."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            url = urlsplit(self.path)
            if prefix := parse_qs(url.query).get("prefix"):
                entries = "".join(
                    f"<Contents><Key>{prefix[0]}{file.name}</Key><Size>{file.stat().st_size}</Size>"
                    "<LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
                    for file in folder.iterdir()
                )
                body = f"<ListBucketResult>{entries}</ListBucketResult>".encode()
            else:
                body = (folder / Path(url.path).name).read_bytes()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            pass

    class Server(ThreadingHTTPServer):
        request_queue_size = 256  # the client asks for all files at once

    with Server(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
