"""Define the commands that list and select the model that produces PACS results."""

import time
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pftl.cli.hospital.site import DEFAULT_FOLDER, ExperimentName, SiteFolder
from p2pftl.cli.options import argument, option
from p2pftl.core import codes
from p2pftl.core.errors import UsageError, suggest_name
from p2pftl.core.utils.terminal_text import print_text

if TYPE_CHECKING:
    from p2pftl.hospital.membership.site import Site
    from p2pftl.hospital.pacs.store import StudyStore

Twin = Annotated[
    str | None, option(metavar="NAME", help="Twin name. Required if several twins have models.")
]


def models(folder: SiteFolder = DEFAULT_FOLDER, experiment: ExperimentName = None) -> int:
    """List the stored models, their validation scores, and which one serves the PACS."""
    from p2pftl.hospital.pacs.models import (
        explain_promotion_blocker,
        get_serving_model,
        is_at_chance,
        is_model_stored,
        list_stops,
    )
    from p2pftl.hospital.pacs.watch.history import read_labelled_answers, summarize_answers
    from p2pftl.reporting.report.terminal.console import TerminalConsole, format_table
    from p2pftl.reporting.results.table import Table

    headings = ["twin", "model", "time", "round", "score", "to match", "patients", "state"]
    rows = []
    obstacles = {}  # why each twin's newest model cannot serve
    with _open_store(folder, experiment) as store:
        sql = "SELECT * FROM models WHERE experiment = this_experiment() ORDER BY twin, rowid"
        for row in store.query(sql):
            twin = row["twin"]
            hash = row["hash"]
            if not is_model_stored(store, twin, hash):
                continue
            serving, is_pinned = get_serving_model(store, twin)
            why = explain_promotion_blocker(store, twin, hash)
            obstacles[twin] = why and f"{twin}: model {hash} {why}"
            obstacle = "at chance" if is_at_chance(store, twin, hash) else "unproven"
            is_stopped = any(stop["hash"] == hash for stop in list_stops(store, twin))
            states = {
                "answers": hash == serving,
                "pinned": hash == serving and is_pinned,
                "stopped" if is_stopped else obstacle: why,
            }
            state = ", ".join(name for name, holds in states.items() if holds)
            score = "none" if row["score"] is None else f"{row['metric']} {row['score']:.4g}"
            rival = "" if row["present_score"] is None else f"{row['present_score']:.4g}"
            when = time.strftime("%F %H:%M", time.localtime(row["created"]))
            round = str(row["round"])
            patients = str(row["patients"])
            rows.append([twin, hash, when, round, score, rival, patients, state])
        later = {twin: summarize_answers(read_labelled_answers(store, twin)) for twin in obstacles}
    if rows:
        console = TerminalConsole()
        console.file.write(format_table(Table(headings, rows), console))
        for line in filter(None, obstacles.values()):
            print_text(line)
        for twin, history in later.items():
            if history.patients:
                print_text(f"{twin}: sent answers: {history.summary}")
    else:
        print_text("no models yet; the node offers one after each cycle of rounds")
    return 0


def pin(
    hash: Annotated[
        str,
        argument(metavar="[HASH]", help="Start of the model's hash. Default: the serving model."),
    ] = "",
    previous: Annotated[
        bool, typer.Option("--previous", help="Roll back to the model that served before.")
    ] = False,
    off: Annotated[
        bool, typer.Option("--off", help="Unpin, so that a new model can replace this one.")
    ] = False,
    twin: Twin = None,
    folder: SiteFolder = DEFAULT_FOLDER,
    experiment: ExperimentName = None,
) -> int:
    """Pin the model that produces PACS results.

    A model that is stopped or at chance level cannot be pinned. A running node switches at once.
    """
    from p2pftl.hospital.pacs.models import pin_model, roll_back_model, unpin_model

    if sum((bool(hash), previous, off)) > 1:
        problem = "HASH, --previous and --off exclude each other"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="give only one of them")
    with _open_store(folder, experiment) as store:
        twin = _choose_twin(store, twin)
        if off:
            unpin_model(store, twin)
            print_text(f"{twin}: the next model that scores no worse will serve the PACS")
            return 0
        pinned = roll_back_model(store, twin) if previous else pin_model(store, twin, hash)
    print_text(f"{twin}: model {pinned} serves the PACS, and is pinned until p2pftl site pin --off")
    return 0


COMMANDS = (models, pin)


def open_pacs_site(folder: Path, experiment: str | None) -> Site:
    """Open a site for one of its experiments, and raise E640 if it has no PACS configuration."""
    from p2pftl.hospital.consortium.experiments import select_experiment
    from p2pftl.hospital.membership.site import open_site

    site = open_site(folder)
    if site.config.pacs is None:
        problem = "this site is not configured to receive studies"
        fix = "add the section pacs to site.yaml"
        raise UsageError(codes.INVALID_SITE, problem, where=str(folder), fix=fix)
    return select_experiment(site, experiment)


def _open_store(folder: Path, experiment: str | None) -> closing[StudyStore]:
    return closing(open_pacs_site(folder, experiment).open_store())


def _choose_twin(store: StudyStore, named: str | None) -> str:
    sql = "SELECT DISTINCT twin FROM models WHERE experiment = this_experiment()"
    twins: list[str] = [row[0] for row in store.query(sql)]
    if not twins:
        fix = "the node offers one after each cycle of rounds"
        raise UsageError(codes.INVALID_OPTIONS, "this experiment has no models yet", fix=fix)
    if named in twins or (named is None and len(twins) == 1):
        return named or twins[0]
    problem = f"no twin {named} has models" if named else "several twins have models; give --twin"
    raise UsageError(codes.INVALID_OPTIONS, problem, fix=suggest_name(named or "", twins))
