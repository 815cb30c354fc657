"""Use the Ray dashboard in Chromium, knowing only the line that a run prints."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urljoin
from urllib.request import Request, urlopen

from playwright.sync_api import Page, sync_playwright

from tests.support.waiting import wait_for

_PROGRAMS = ("chromium", "chromium-browser", "google-chrome")
BROWSER = next(filter(None, map(shutil.which, _PROGRAMS)), None)
BROWSER_TIMEOUT_MS = 120_000  # for each step; Playwright's error then names the missing element


def read_login(line: str) -> tuple[str, str]:
    """Return the URL in `line`, and the token that the command beside it prints."""
    found = re.search(r"(http://\S+) \(login token: (.+)\)", line)
    assert found, line
    return found[1], subprocess.check_output(found[2], shell=True, text=True).strip()


def request_jobs(url: str, token: str = "") -> int:
    """Return the HTTP status with which the jobs API of a dashboard answers this token."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    try:
        with urlopen(Request(urljoin(url, "/api/jobs/"), headers=headers)) as reply:
            return int(reply.status)
    except HTTPError as refusal:
        with refusal:
            return refusal.code


def wait_for_log_agent(folder: Path) -> bool:
    """Wait for the dashboard agent of a private cluster, and return whether it serves the logs.

    The agent needs port 52365, for which `ray.init` has no option. If another cluster has that
    port, the agent stays alive, and the page of an actor's log stays empty for ever.
    """
    log = folder / "ray/session_latest/logs/dashboard_agent.log"
    # These are Ray's words. The text of the OSError differs between versions of Python.
    success = "Dashboard agent http address"
    failure = "Failed to start HTTP server"
    wait_for(lambda: success in log.read_text() or failure in log.read_text())
    return success in log.read_text()


@contextmanager
def open_actors_page(line: str) -> Iterator[Page]:
    """Open the link, which leads to the table of actors, and log in."""
    url, token = read_login(line)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=BROWSER)
        page = browser.new_page(viewport={"width": 1400, "height": 1000})
        page.set_default_timeout(BROWSER_TIMEOUT_MS)
        page.goto(url)
        dialog = page.get_by_role("dialog")
        dialog.locator("input").fill(token)
        with page.expect_event("load"):  # it reloads after the login
            dialog.get_by_role("button", name="Submit").click()
        yield page
        browser.close()


def open_actor(page: Page, name: str) -> None:
    """Go from the table to the page of a living actor, which shows its log."""
    rows = page.get_by_role("row").filter(has_text="ALIVE")
    rows.filter(has=page.get_by_text(name, exact=True)).get_by_role("link", name="Log").click()
