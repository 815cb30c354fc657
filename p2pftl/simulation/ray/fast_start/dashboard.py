"""Ray's dashboard, started when somebody first opens its address: until then a run has the
processors to itself.

Its ten processes need seconds of a core to come up, and keep a small part of one busy for as long
as the run lasts.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

# where Ray's own would look for a free one, then any
DASHBOARD_HOST, DASHBOARD_PORTS = "127.0.0.1", (*range(8265, 8315), 0)
SHUTDOWN_POLL_INTERVAL = 0.05  # seconds between two looks at whether it is over
PAGE = """<!doctype html><meta charset="utf-8">{refresh}<title>p2pftl</title>
<body style="font: 1.1rem/1.5 system-ui, sans-serif; max-width: 36rem;
margin: 20vh auto; padding: 0 1rem">
<p>{text}</p>
"""
WAITING_TEXT = (
    "Ray’s dashboard is starting; this page leads to it in a few seconds.<p>It asks for a token,"
    " which <code>ray get-auth-token</code> prints (<code>ray</code> lies beside"
    " <code>p2pftl</code>)."
)
FAILED_TEXT = "Ray’s dashboard did not start; the run goes on without it."


class LazyDashboard:
    """An address on this machine that leads to the dashboard.

    The first who asks for it has it started.

    Attributes:
        start: starts it and returns its address, host:port; url: of this door, which is there at
            once

    Raises:
        OSError: without a port
    """

    def __init__(self, start: Callable[[], str]) -> None:
        self._start = start
        self._address: Future[str] = Future()
        self._asked, self._over, self._lock = False, threading.Event(), threading.Lock()
        self._server = _open_http_server(partial(_RedirectHandler, self))
        self.url = f"http://{DASHBOARD_HOST}:{self._server.server_address[1]}"
        threading.Thread(
            target=self._server.serve_forever, args=(SHUTDOWN_POLL_INTERVAL,), daemon=True
        ).start()

    def address(self) -> str | None:
        """Where the dashboard is, host:port.

        None while it starts, for which this is the sign; "" if it could not.
        """
        with self._lock:
            if not self._asked:
                self._asked = True
                threading.Thread(target=self._live, daemon=True).start()
        if not self._address.done():
            return None
        return "" if self._address.exception() else self._address.result()

    def close(self) -> None:
        """Lead nobody there any more, and let the thread end that started it."""
        self._over.set()
        self._server.shutdown()
        self._server.server_close()

    def _live(self) -> None:
        """Start it, and stay: Linux ends a process with the thread that started it."""
        try:
            self._address.set_result(self._start())
        except Exception as error:
            self._address.set_exception(error)
        self._over.wait()


class _RedirectHandler(BaseHTTPRequestHandler):
    """Leads who asks to the dashboard, or lets them wait."""

    def __init__(self, dashboard: LazyDashboard, *request: Any) -> None:
        self._dashboard = dashboard
        super().__init__(*request)

    def do_GET(self) -> None:
        address = self._dashboard.address()
        if address:
            self.send_response(HTTPStatus.TEMPORARY_REDIRECT)
            self.send_header("Location", f"http://{address}{self.path}")
            self.send_header("Content-Length", "0")
            self.end_headers()
        elif address is None:
            self._say(
                HTTPStatus.SERVICE_UNAVAILABLE,
                PAGE.format(refresh='<meta http-equiv="refresh" content="1">', text=WAITING_TEXT),
            )
        else:
            self._say(HTTPStatus.BAD_GATEWAY, PAGE.format(refresh="", text=FAILED_TEXT))

    def log_message(self, format: str, *args: Any) -> None:
        """The terminal belongs to the run."""

    def _say(self, status: HTTPStatus, page: str) -> None:
        body = page.encode()
        self.send_response(status)
        self.send_header("Content-Type", "text/html; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        if status is HTTPStatus.SERVICE_UNAVAILABLE:
            self.send_header("Retry-After", "1")
        self.end_headers()
        self.wfile.write(body)


def _open_http_server(handler: Callable[..., BaseHTTPRequestHandler]) -> ThreadingHTTPServer:
    for port in DASHBOARD_PORTS[:-1]:
        try:
            return ThreadingHTTPServer((DASHBOARD_HOST, port), handler)
        except OSError:  # somebody has it
            continue
    return ThreadingHTTPServer((DASHBOARD_HOST, DASHBOARD_PORTS[-1]), handler)
