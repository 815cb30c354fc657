"""Run a command in a network namespace whose only way out is a proxy that records and refuses.

python -m tests.support.recording_proxy RECORD COMMAND...
"""

import os
import subprocess
import sys
import threading
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer

import pytest

from tests.support.waiting import PATIENCE

ROOT = Path(__file__).parents[2]
# With a process namespace, whatever the command leaves running ends with it.
_UNSHARE = "unshare --map-root-user --net --pid --fork --kill-child --mount-proc"
_ISOLATE = [*_UNSHARE.split(), "sh", "-ec", 'ip link set lo up; "$@"', "-"]


def record_requests(
    command: list[object], folder: Path, **variables: str
) -> tuple[subprocess.CompletedProcess[str], list[str]]:
    """Run `command` in `folder`, and return its result and the first line of each request."""
    if subprocess.run(["env", *_ISOLATE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this needs unshare, ip and the right to create namespaces")
    record = folder / "requests.txt"
    record.write_text("")
    ended = subprocess.run(
        [*_ISOLATE, sys.executable, "-m", __name__, record, *map(str, command)],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(ROOT)} | variables,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    return ended, record.read_text().splitlines()


class _Recorder(StreamRequestHandler):
    def handle(self) -> None:
        with Path(sys.argv[1]).open("ab") as record:
            record.write(self.rfile.readline())
        while self.rfile.readline().strip():
            pass
        self.wfile.write(b"HTTP/1.0 403 Forbidden\r\n\r\n")


def main() -> None:
    with ThreadingTCPServer(("127.0.0.1", 0), _Recorder) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{proxy.server_address[1]}"
        kept = {k: v for k, v in os.environ.items() if not k.lower().endswith("_proxy")}
        proxies = {"http_proxy": url, "https_proxy": url, "no_proxy": "127.0.0.1,localhost"}
        sys.exit(subprocess.call(sys.argv[2:], env=kept | proxies))


if __name__ == "__main__":
    main()
