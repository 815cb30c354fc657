"""Render synthetic patients in parallel processes.

Each process runs this module, and imports numpy and scipy only. It reads requests (a line of JSON)
and answers with images (a line of JSON, then float32 pixels). It always uses one thread, so that
the same request gives the same bytes.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import IO, TYPE_CHECKING

import numpy as np

from p2pftl import codes
from p2pftl.cpu_count import count_usable_cores
from p2pftl.data.contrast import REFERENCE_KV
from p2pftl.errors import UsageError

if TYPE_CHECKING:
    from p2pftl.synthetic.anatomy.lesions import Pathology
    from p2pftl.synthetic.anatomy.shapes import Plane

REQUESTS_AHEAD = 2  # requests sent to a process at a time, so that it never waits


@dataclass(frozen=True)
class RenderRequest:
    """Request for axial slices of one patient.

    Attributes:
        seed: seed of the patient
        pathology: lesion of the patient
        size: side of the images in pixels
        slices: number of slices
        thickness: slice thickness in mm
        kvp: tube voltage in kV
    """

    seed: int
    pathology: Pathology
    size: int
    slices: int
    thickness: float
    kvp: float = REFERENCE_KV


@dataclass(frozen=True)
class RenderedSlices:
    """Slices of one patient without noise.

    Attributes:
        hu: [k, n, n] float32
        levels: position of each slice in mm below the apex of the lung
        pixel_mm: side of a pixel in mm
        sex: "F" or "M"
        age: age in years
    """

    hu: Plane
    levels: tuple[float, ...]
    pixel_mm: float
    sex: str
    age: int


def render_in_parallel(requests: Sequence[RenderRequest]) -> Iterator[RenderedSlices]:
    """Yield the slices of each request, in order.

    Raises:
        UsageError: E610 if a process dies, for example for lack of memory
    """
    renderers = [_start_renderer() for _ in range(min(count_usable_cores(), len(requests)))]
    ahead = REQUESTS_AHEAD * len(renderers)
    try:
        for i, request in enumerate(requests[:ahead]):
            _send_render_request(renderers[i % len(renderers)], request)
        for i, request in enumerate(requests):
            renderer = renderers[i % len(renderers)]
            yield _receive_slices(renderer, request)
            if i + ahead < len(requests):
                _send_render_request(renderer, requests[i + ahead])
    finally:
        for renderer in renderers:
            renderer.kill()
            renderer.communicate()


def render_patient(request: RenderRequest) -> RenderedSlices:
    """Render one request in this process."""
    # imported here, as it takes scipy, which the process that sends requests does not need
    from p2pftl.synthetic.anatomy.patient import SyntheticPatient

    patient = SyntheticPatient(request.seed, request.pathology, request.size, kvp=request.kvp)
    levels = patient.choose_levels(request.slices)
    hu = np.stack([patient.render_slice(z, request.thickness)[0] for z in levels])
    return RenderedSlices(hu, tuple(levels), patient.pixel_mm, patient.build.sex, patient.build.age)


def serve_render_requests(requests: IO[bytes], responses: IO[bytes]) -> None:
    """Answer requests until the end of the stream."""
    for line in requests:
        slices = render_patient(RenderRequest(**json.loads(line)))
        header = {
            "levels": slices.levels,
            "pixel_mm": slices.pixel_mm,
            "sex": slices.sex,
            "age": slices.age,
        }
        responses.write(json.dumps(header).encode() + b"\n" + slices.hu.astype("<f4").tobytes())
        responses.flush()


def _start_renderer() -> subprocess.Popen[bytes]:
    one_thread = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
    python_path = {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "p2pftl.synthetic.anatomy.render"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=os.environ | one_thread | python_path,
        start_new_session=True,  # Ctrl-C reaches only the parent, which ends this process
    )


def _send_render_request(renderer: subprocess.Popen[bytes], request: RenderRequest) -> None:
    assert renderer.stdin
    try:
        renderer.stdin.write(json.dumps(asdict(request)).encode() + b"\n")
        renderer.stdin.flush()
    except BrokenPipeError:
        raise _make_renderer_error(renderer) from None


def _receive_slices(renderer: subprocess.Popen[bytes], request: RenderRequest) -> RenderedSlices:
    assert renderer.stdout
    line = renderer.stdout.readline()
    length = request.slices * request.size**2 * 4
    pixels = renderer.stdout.read(length) if line else b""
    if len(pixels) < length:
        raise _make_renderer_error(renderer)
    hu = np.frombuffer(pixels, "<f4").reshape(request.slices, request.size, request.size)
    header = json.loads(line)
    return RenderedSlices(
        hu, tuple(header["levels"]), header["pixel_mm"], header["sex"], header["age"]
    )


def _make_renderer_error(renderer: subprocess.Popen[bytes]) -> UsageError:
    renderer.kill()
    return UsageError(
        codes.PROCESS_DIED,
        f"a process that renders synthetic CT ended with {renderer.wait()}",
        fix="free some memory and run again",
    )


if __name__ == "__main__":
    with contextlib.suppress(BrokenPipeError):  # the process that sent the requests is gone
        serve_render_requests(sys.stdin.buffer, sys.stdout.buffer)
