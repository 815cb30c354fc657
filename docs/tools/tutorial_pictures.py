"""Draw the pictures of the first tutorial: `python -m docs.tools.tutorial_pictures`.

The tool follows the page as a reader does, on Ray. It needs Chromium and the developer tools.
"""

import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import Page, sync_playwright

from docs.tools.pictures import IMAGES, terminal
from tests.support.dashboard import BROWSER, open_actors_page
from tests.support.project.markdown import follow

PAGE = "docs/tutorials/first-network.md"
LONG_RUN = "--out runs/long"
FIGURES = {
    "graph": "graph/figures/topology",
    "cloud": "hybrid/figures/topology",
    "weights": "push-sum/figures/merge_weights",
    "methods": "methods/figures/accuracy_by_time",
}
DROPOUT_SHARE = 0.37  # of the run's virtual time


def photograph_dashboard(words: list[str], folder: Path) -> None:
    """Start a long run, photograph its actors, and stop it as Ctrl-C does."""
    with subprocess.Popen(words, cwd=folder, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout
        try:
            login = next(line for line in process.stdout if "login token" in line)
            next(line for line in process.stdout if "round 1/" in line)
            with open_actors_page(login) as page:
                page.get_by_text("island", exact=True).first.wait_for()
                page.screenshot(path=IMAGES / "dashboard.png")
        finally:
            process.send_signal(signal.SIGINT)
            process.communicate()


def photograph_reports(page: Page, runs: Path) -> None:
    """Photograph the scanners' images, and the replay during the dropout."""
    page.goto((runs / "scanners/report.html").as_uri())
    page.locator(".scanner-images").screenshot(path=IMAGES / "tutorial-scanners.png")
    page.goto((runs / "dropout/report.html").as_uri())
    slider = page.locator(".replay input")
    slider.fill(str(round(DROPOUT_SHARE * int(slider.get_attribute("max") or 0))))
    page.locator(".replay").screenshot(path=IMAGES / "tutorial-replay.png")


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for command in follow(PAGE, folder):
            words = [sys.executable, "-m", *shlex.split(command)]
            if LONG_RUN in command:
                photograph_dashboard(words, folder)
            else:
                subprocess.run(words, cwd=folder, check=True)
        runs = folder / "runs"
        for picture, figure in FIGURES.items():
            shutil.copy(runs / f"{figure}.svg", IMAGES / f"tutorial-{picture}.svg")
        drawing = terminal(runs / "dropout", DROPOUT_SHARE)
        (IMAGES / "tutorial-terminal.svg").write_text(drawing, "utf-8")
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=BROWSER)
            photograph_reports(browser.new_page(viewport={"width": 1200, "height": 900}), runs)


if __name__ == "__main__":
    main()
