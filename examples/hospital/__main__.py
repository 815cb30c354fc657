"""Run three simulated hospitals: scanners, a PACS and a node each, for some simulated days."""

import argparse
import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import torch

from examples.hospital.pacs import Pacs, choose_pacs
from examples.hospital.scanners import SimulatedCt
from examples.hospital.sites import HospitalSite, federate
from examples.hospital.story import MAX_DAYS, MIN_DAYS, Calendar, Hospital, Story
from p2pftl.reporting.report.terminal.console import TerminalConsole, format_table
from p2pftl.reporting.results.table import Table

SITES = ("north", "south", "west")
DRIFTING = "ct-02"
ROW = "{:>3}  {:>7}  {:>7}  {:>6}  {:>8}  {:>7}  {}"
say = partial(print, flush=True)


def open_hospitals(out: Path, kind: type[Pacs], executor: str, stack: ExitStack) -> list[Hospital]:
    """Create the hospitals in `out`, and run their PACS and nodes until `stack` is closed."""
    hospitals = []
    for number, name in enumerate(SITES, 1):
        site = HospitalSite(out / name, f"ct-{number:02}", f"CT{number:02}")
        pacs = stack.enter_context(kind(site.home / "archive", [site.station], site.address))
        site.create(answers=pacs.address)
        hospitals.append(Hospital(SimulatedCt(site.station), pacs, site, site.twin == DRIFTING))
    federation = federate([hospital.site for hospital in hospitals])
    for hospital in hospitals:
        stack.enter_context(hospital.site.run_node(federation, executor))
    return hospitals


def describe_day(story: Story, day: int) -> str:
    """Return a row with the sums of all sites, and the state of the drifting scanner."""
    sites = {one.site.twin: one.site.read_overview() for one in story.hospitals}
    counts = [
        sum(getattr(site.studies, name) for site in sites.values())
        for name in ("waiting", "learnt", "kept_out")
    ]
    studies = sum(len(hospital.labels) for hospital in story.hospitals)
    answers = sum(site.answers.states["sent"] for site in sites.values())
    scanner, calendar = sites[DRIFTING].twins[DRIFTING].scanner, story.calendar
    news = {
        calendar.drift_day: "in service; it begins to drift, within the limits",
        calendar.service_day: f"serviced, {scanner.lifecycle}",
        calendar.return_day: f"in service again: {scanner.reason}",
    }
    state = f"{scanner.lifecycle}: {scanner.reason}" if scanner.is_out_of_service else "in service"
    return ROW.format(day, studies, *counts, answers, news.get(day, state))


def summarize(hospitals: Sequence[Hospital]) -> Table:
    """Return the studies, the answers and the model of each hospital."""
    rows = []
    for hospital in hospitals:
        twin = hospital.read_twin()
        counts, model = twin.studies, next(m for m in twin.models if m.hash == twin.serving)
        score = f"{model.metric} {model.score:.2f} on {model.patients} patients"
        rows.append(
            (
                hospital.site.twin, len(hospital.labels), counts.learnt,
                counts.validation + counts.test, counts.waiting + counts.unused, counts.kept_out,
                sum(hospital.count_answers()), score,
            )
        )  # fmt: skip
    numbers = ">studies", ">learnt", ">held back", ">waiting", ">kept out", ">answers in PACS"
    return Table(("twin", *numbers, "validation of its model"), rows)


def run_demo(out: Path, kind: type[Pacs], executor: str, days: int) -> list[str]:
    """Play the story, print it, and return what did not happen as it should."""
    say(f"Three hospitals with synthetic patients, for {days} simulated days.")
    say(f"PACS: {kind.description}.")
    with ExitStack() as stack:
        story = Story(open_hospitals(out, kind, executor, stack), Calendar(days))
        say("Each site writes its page once its node has started:")
        for hospital in story.hospitals:
            say(f"  {hospital.site.page}")
        headings = "day", "studies", "waiting", "learnt", "kept out", "answers"
        say("\n" + ROW.format(*headings, f"scanner of {DRIFTING}"))
        for day in range(1, days + 1):
            story.play_day(day)
            say(describe_day(story, day))
        story.finish()
        say("\n" + format_table(summarize(story.hospitals), TerminalConsole()))
        return [*story.list_faults()]


def main() -> int:
    """Return 0 if the story happened, 1 if it did not, and 130 after Ctrl-C."""
    parser = argparse.ArgumentParser("python -m examples.hospital", description=__doc__)
    parser.add_argument("--out", type=Path, help="a new folder; default: runs/hospital-TIME")
    parser.add_argument("--executor", choices=("local", "ray"), default="local")
    parser.add_argument(
        "--pacs",
        choices=("builtin", "orthanc"),
        default="builtin",
        help="builtin stays on loopback; Orthanc opens its ports on all interfaces",
    )
    parser.add_argument("--days", type=int, default=MIN_DAYS, help=f"{MIN_DAYS} to {MAX_DAYS}")
    options = parser.parse_args()
    out = (options.out or Path("runs", time.strftime("hospital-%Y%m%d-%H%M%S"))).absolute()
    if not MIN_DAYS <= options.days <= MAX_DAYS:
        parser.error(f"--days must be from {MIN_DAYS} to {MAX_DAYS}")
    if out.exists() and (not out.is_dir() or any(out.iterdir())):
        parser.error(f"{out} is not empty; choose another --out")
    for number in (signal.SIGTERM, signal.SIGHUP):  # the nodes would outlive the demo
        signal.signal(number, signal.default_int_handler)
    os.environ["XDG_STATE_HOME"] = str(out / "state")  # for the copies of the privacy ledgers
    torch.set_num_threads(1)
    try:
        faults = run_demo(out, choose_pacs(options.pacs), options.executor, options.days)
    except KeyboardInterrupt:
        return 130
    except OSError as failure:  # also TimeoutError and ChildProcessError
        faults = [str(failure)]
    for fault in faults:
        print(f"the demo failed: {fault}", file=sys.stderr)
    if not faults:
        say(f"Every study has its answer, and {DRIFTING} is back. The pages stay in {out}.")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
