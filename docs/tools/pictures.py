"""Draw the README's pictures from a finished run: `python docs/tools/pictures.py RUN`.

The terminal is the live view as it stood at a share of the run's virtual time; the report is
photographed by a headless Chromium.
"""

import argparse
import io
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from PIL import Image
from rich.console import Console

from p2pftl.reporting.report.terminal.live import LiveDisplay
from p2pftl.reporting.results import event_log

IMAGES = Path(__file__).parents[1] / "images"
WIDTH = 110  # terminal columns
HEIGHT = 22  # terminal lines
PAGE = (1200, 885)  # pixels
LARGEST = 300_000  # bytes
BROWSERS = ("chromium", "chromium-browser", "google-chrome")
OPTIONS = (
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--hide-scrollbars",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)


def terminal(run: Path, share: float) -> str:
    """Return the live view of `run` as SVG, at `share` of its virtual time."""
    story = list(event_log.read_events(run / event_log.EVENTS_FILE))
    end = max(event.t for _, event in story) * share
    past = [(wall, event) for wall, event in story if event.t <= end]
    console = Console(
        record=True,
        width=WIDTH,
        height=HEIGHT,
        file=io.StringIO(),
        force_terminal=True,
        legacy_windows=False,
    )
    clock = [past[0][0]]
    live = LiveDisplay(console, now=lambda: clock[0])
    for wall, event in past:
        clock[0] = wall
        live(event)
    console.print(live.draw(WIDTH, HEIGHT))
    assert live.run_state.plan is not None
    drawing = console.export_svg(title=f"p2pftl run {live.run_state.plan.name}", unique_id="p2pftl")
    # no font from elsewhere
    return re.sub(r"@font-face \{.*?\}", "", drawing, flags=re.DOTALL).replace("Fira Code, ", "")


def photograph(page: Path, picture: Path, pixels: tuple[int, int] = PAGE) -> None:
    """Write the top of the HTML file `page` to the PNG `picture`, in as many colours as fit
    LARGEST.
    """
    browser = next((found for name in BROWSERS if (found := shutil.which(name))), None)
    if browser is None:
        sys.exit(f"no Chromium on this machine: {picture.name} is left as it was")
    with tempfile.TemporaryDirectory() as folder:
        raw = Path(folder) / "raw.png"
        size = f"--window-size={pixels[0]},{pixels[1]}"
        command = [
            browser,
            *OPTIONS,
            f"--user-data-dir={folder}/profile",
            size,
            f"--screenshot={raw}",
            page.resolve().as_uri(),
        ]
        subprocess.run(command, check=True, capture_output=True, timeout=120)
        shot = Image.open(raw).convert("RGB")
    for colours in (256, 128, 64, 32):
        shot.quantize(colours, dither=Image.Dither.NONE).save(picture, optimize=True)
        if picture.stat().st_size < LARGEST:
            return


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run", type=Path, help="the folder of a finished run")
    parser.add_argument(
        "--share",
        type=float,
        default=0.57,
        help="moment of the terminal picture, as share of the virtual time",
    )
    given = parser.parse_args()
    (IMAGES / "terminal.svg").write_text(terminal(given.run, given.share), encoding="utf-8")
    photograph(given.run / "report.html", IMAGES / "report.png")


if __name__ == "__main__":
    main()
