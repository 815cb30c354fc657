"""Alarm channels: a shell command, a JSON Lines file or a webhook."""

import http.client
import json
import os
import signal
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.import_path import copy_users_environment
from p2pftl.scanner.qa.alarms import Alarm

ALARM_TIMEOUT_S = 30.0


@dataclass(frozen=True)
class AlarmChannel:
    """A destination to which alarms are delivered.

    Attributes:
        target: the command, file path or URL. It may contain a token, so it is never printed or
            saved.
        send: delivers one alarm. Returns "" on success or a description of the failure, or raises
            TimeoutError.
    """

    option: str
    target: str
    send: Callable[[Alarm], str]


def create_alarm_channels(
    command: str = "", file: Path | None = None, webhook: str = "", timeout: float = ALARM_TIMEOUT_S
) -> list[AlarmChannel]:
    """Create an alarm channel for each of `command`, `file` and `webhook` that is set.

    Args:
        command: shell command; gets the alarm as JSON on its input, and in P2PFTL_ALARM_* variables
        webhook: http or https address that the JSON is posted to
        timeout: maximum time that a channel may take to deliver one alarm, seconds

    Raises:
        UsageError: E613 if `webhook` is not a valid URL, or if `file` is a folder or its parent
            folder does not exist
    """
    channels = []
    if command:
        channels.append(
            AlarmChannel("--on-alarm", command, partial(_run_command, command, timeout))
        )
    if file is not None:
        if os.path.isdir(file) or not os.path.isdir(file.parent):
            raise UsageError(
                codes.INVALID_OPTIONS,
                "the alarm file path is a folder, or its parent folder does not exist",
                where="--alarm-file",
                fix="give a file in a folder that exists",
            )
        send = partial(_send_with_timeout, partial(_append_line, file), timeout)
        channels.append(AlarmChannel("--alarm-file", os.path.abspath(file), send))
    if webhook:
        _check_webhook_address(webhook)
        send = partial(_send_with_timeout, partial(_post_json, webhook, timeout), timeout)
        channels.append(AlarmChannel("--alarm-webhook", webhook, send))
    return channels


def _encode_alarm(alarm: Alarm) -> bytes:
    return json.dumps(alarm.to_dict()).encode() + b"\n"


def _run_command(command: str, timeout: float, alarm: Alarm) -> str:
    variables = {f"P2PFTL_ALARM_{name.upper()}": text for name, text in alarm.to_dict().items()}
    # Start a new session, so that Ctrl-C does not reach the command and a timeout can kill its
    # child processes too.
    with subprocess.Popen(
        command,
        shell=True,
        stdin=subprocess.PIPE,
        env=copy_users_environment() | variables,
        start_new_session=True,
    ) as process:
        try:
            process.communicate(_encode_alarm(alarm), timeout)
        except subprocess.TimeoutExpired:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            raise TimeoutError from None
    return f"exit code {process.returncode}" if process.returncode else ""


def _send_with_timeout(send: Callable[[Alarm], str], timeout: float, alarm: Alarm) -> str:
    """Call `send` in a thread, and raise TimeoutError after `timeout` seconds.

    A thread is needed because DNS lookups and writes to network drives cannot be given a timeout.
    """
    results: list[str | Exception] = []

    def send_and_store_result() -> None:
        try:
            results.append(send(alarm))
        except Exception as failure:
            results.append(failure)

    thread = threading.Thread(target=send_and_store_result, daemon=True)
    thread.start()
    thread.join(timeout)
    result = results[0] if results else TimeoutError()
    if isinstance(result, Exception):
        raise result
    return result


def _append_line(file: Path, alarm: Alarm) -> str:
    with file.open("ab") as lines:
        lines.write(_encode_alarm(alarm))
    return ""


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """A handler that refuses HTTP redirects.

    urllib would follow a redirect with a GET, which drops the alarm but looks like success.
    """

    def redirect_request(self, *_: object, **__: object) -> None:
        return None


def _post_json(address: str, timeout: float, alarm: Alarm) -> str:
    headers = {"Content-Type": "application/json", "User-Agent": "p2pftl"}
    request = urllib.request.Request(address, _encode_alarm(alarm), headers)
    try:
        urllib.request.build_opener(_NoRedirects).open(request, timeout=timeout).close()
    except urllib.error.HTTPError as response:
        response.close()
        return f"HTTP status {response.code}"
    except urllib.error.URLError as failure:
        raise (failure.reason if isinstance(failure.reason, OSError) else failure) from None
    except http.client.HTTPException:
        return "no valid HTTP response"
    return ""


def _check_webhook_address(address: str) -> None:
    with suppress(ValueError):
        parts = urlsplit(address)
        plain = address.isascii() and address.isprintable() and " " not in address
        has_host = parts.hostname and parts.port != 0 and parts.username is None
        if plain and has_host and parts.scheme in ("http", "https"):
            return
    raise UsageError(
        codes.INVALID_OPTIONS,
        "the webhook address is not a valid URL",
        where="--alarm-webhook",
        fix="allowed: http:// or https://, a host and a path, without user name or spaces",
    )
