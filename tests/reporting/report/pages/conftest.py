"""One browser for each file of tests."""

import pytest
from playwright.sync_api import sync_playwright

from tests.support.dashboard import BROWSER, BROWSER_TIMEOUT_MS


@pytest.fixture(scope="module")
def browser():
    if BROWSER is None:
        pytest.skip("needs Chromium")
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=BROWSER, timeout=BROWSER_TIMEOUT_MS)
