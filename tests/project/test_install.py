"""Test which build of PyTorch the Makefile installs, with real uv and pip and local indexes."""

import io
import os
import ssl
import subprocess
import sys
import threading
import venv
import zipfile
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.metadata import distribution
from pathlib import Path

import pytest
import trustme
from uv import find_uv_bin

SCRIPT = Path(__file__).parents[2] / ".ci" / "install.py"

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a CUDA build")


def build_wheel(version: str) -> bytes:
    files = {
        "METADATA": f"Metadata-Version: 2.1\nName: torch\nVersion: {version}\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "RECORD": "",
    }
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as wheel:
        for name, text in files.items():
            wheel.writestr(zipfile.ZipInfo(f"torch-{version}.dist-info/{name}"), text)
    return content.getvalue()


class Indexes(ThreadingHTTPServer):
    """An HTTPS proxy that answers for every host. Only PyTorch's host has the CPU build."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), IndexHandler)
        self.authority = trustme.CA()
        self.cpu_index = "working"
        self.was_cpu_index_asked = False


class IndexHandler(BaseHTTPRequestHandler):
    server: Indexes

    def do_CONNECT(self) -> None:
        if "pytorch" in self.path:
            self.server.was_cpu_index_asked = True
            if self.server.cpu_index == "silent":
                self.rfile.read()  # until the client gives up
            if self.server.cpu_index != "working":
                return
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.server.authority.issue_cert(self.path.partition(":")[0]).configure_cert(context)
        with suppress(OSError), context.wrap_socket(self.connection, server_side=True) as tunnel:
            IndexHandler(tunnel, self.client_address, self.server)

    def do_GET(self) -> None:
        version = "1.0+cpu" if "pytorch" in self.headers["Host"] else "1.0"
        name = f"torch-{version}-py3-none-any.whl"
        page = f'<!DOCTYPE html><a href="{name}">{name}</a>'.encode()
        content = build_wheel(version) if self.path.endswith(".whl") else page
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    def do_HEAD(self) -> None:
        self.do_GET()


@pytest.fixture
def indexes() -> Iterator[Indexes]:
    with Indexes() as server:
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def install(folder: Path, indexes: Indexes, **variables: str) -> tuple[str, str]:
    """Install torch into a new environment, and return its version and the script's output."""
    venv.create(folder / "venv", symlinks=True)
    (folder / "venv" / "bin" / "uv").symlink_to(find_uv_bin())
    (packages,) = folder.glob("venv/lib/*/site-packages")
    (packages / "pip").symlink_to(str(distribution("pip").locate_file("pip")))
    authority = str(folder / "authority.pem")
    indexes.authority.cert_pem.write_to_path(authority)
    environment = {
        "HOME": str(folder),
        "PATH": str(folder),
        "HTTPS_PROXY": f"http://127.0.0.1:{indexes.server_port}",
        "SSL_CERT_FILE": authority,
        "PIP_CERT": authority,
        "PIP_CONFIG_FILE": os.devnull,
        "UV_NO_CONFIG": "1",
        **variables,
    }
    command = [folder / "venv" / "bin" / "python", SCRIPT, "--", "torch"]
    output = subprocess.check_output(command, env=environment, cwd=folder, text=True)
    (metadata,) = packages.glob("torch-*.dist-info")
    return metadata.stem.removeprefix("torch-"), output


@pytest.mark.slow
def test_machine_without_gpu_gets_cpu_build_and_is_told(tmp_path: Path, indexes: Indexes) -> None:
    version, output = install(tmp_path, indexes)
    assert version == "1.0+cpu"
    assert "CPU build" in output


@pytest.mark.parametrize("state", ["refusing", "silent"])
@pytest.mark.slow
def test_unreachable_cpu_index_gives_default_build_with_progress(
    tmp_path: Path, indexes: Indexes, state: str
) -> None:
    indexes.cpu_index = state
    version, output = install(tmp_path, indexes)
    assert version == "1.0"
    assert indexes.was_cpu_index_asked
    assert "out of reach" in output
    assert "1 of 1" in output


@pytest.mark.slow
def test_pip_with_own_index_never_asks_for_cpu_build(tmp_path: Path, indexes: Indexes) -> None:
    version, _ = install(tmp_path, indexes, PIP_INDEX_URL="https://mirror.example/simple")
    assert version == "1.0"
    assert not indexes.was_cpu_index_asked


@pytest.mark.slow
def test_machine_with_nvidia_driver_gets_default_build(tmp_path: Path, indexes: Indexes) -> None:
    (tmp_path / "nvidia-smi").touch(0o755)
    version, _ = install(tmp_path, indexes)
    assert version == "1.0"
    assert not indexes.was_cpu_index_asked
