"""Run a scenario from Python."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.logs import notices, show_notices
from p2pftl.experiments.api.models import PathOrText
from p2pftl.experiments.api.runs import Run, open
from p2pftl.experiments.api.scenarios import provide_scenario
from p2pftl.experiments.runner.run_folder import (
    SCENARIO_FILE,
    check_outside_scenario,
    choose_run_path,
)
from p2pftl.learning.config import GIVEN_NETWORK, CustomModelSpec
from p2pftl.scenario.load import list_method_notes, load_scenario
from p2pftl.scenario.schema import Scenario


@show_notices()
def run(
    scenario: PathOrText | Mapping[str, object] | None = None,
    *,
    model: object = None,
    data: Mapping[Any, Any] | str | None = None,
    out: PathOrText | None = None,
    classes: Mapping[str, object] | None = None,
    variant: str | None = None,
    method: str | None = None,
    executor: Literal["local", "ray"] = "local",
    address: str | None = None,
    quiet: bool = False,
    force: bool = False,
    report: bool = True,
    **settings: object,
) -> Run:
    """Run a scenario, as `p2pftl run` does, and return the run. Progress is printed.

    Args:
        scenario: a YAML file; or its content as a mapping; or the folder of a run, which continues;
            None for 10 rounds of gossip on a complete graph, with Adam at a learning rate of 0.001
        model: an `nn.Module`, whose weights and `requires_grad` flags are the start, and which is
            not changed; a class or function that returns one, and may take the number of classes;
            or a name or section `model` as in a scenario, whose `use` may be such an object
        data: site -> map-style dataset of (image, label) or (image, label, patient), a DataLoader
            of one, or (images, labels); or a section `data` as in a scenario. Images are grey
            squares of one size, [H, W], [1, H, W] or [3, H, W]. They are copied with 8 bits to
            ~/.cache/p2pftl/datasets. A `model` that is an object gets the datasets' values.
        out: folder of the run; None for runs/NAME-TIME
        classes: name -> class or function of your own, which the scenario then names without a file
        variant: name of the variant of the scenario to run
        method: name of a method, such as "fedavg", that replaces that of the scenario
        executor: "local" for all twins in this process, or "ray"
        address: address of a Ray cluster, None to start one on this machine
        quiet: print only the result
        force: replace an earlier run in `out`
        report: write report.html, which takes some seconds
        settings: keys of the scenario to change, such as `rounds=5` or `training={"lr": 0.01}`; a
            mapping changes only the keys that it has, unless it is empty or has `use`

    Raises:
        P2pftlError: for everything that a user can correct
        KeyboardInterrupt: after the run was saved; `run(folder)` continues it
    """
    from p2pftl.experiments.runner.run import run_scenario
    from p2pftl.reporting.report.terminal.live import choose_display

    source = scenario if isinstance(scenario, Mapping | None) else Path(scenario).expanduser()
    folder = None if out is None else Path(out).expanduser()
    resume = False
    if isinstance(source, Path) and source.is_dir():
        if folder:
            problem = "out cannot be changed when a run continues"
            raise UsageError(codes.INVALID_OPTIONS, problem, fix="leave it out")
        folder = source
        source = source / SCENARIO_FILE
        resume = True
    elif isinstance(source, Path) and folder:
        check_outside_scenario(folder, source, "run")
    settings |= {"model": model, "data": data}
    with provide_scenario(source, settings, classes or {}, executor, resume=resume) as provided:
        checked = load_scenario(*provided, variant=variant, method=method)
        for note in list_method_notes(checked, *provided, method):
            notices.warning("%s", note)
    if model is None and checked.model.backbone == GIVEN_NETWORK:
        _check_network_unchanged(checked)
    folder = folder or choose_run_path(checked.name)
    with restore_torch_settings():
        outcome = run_scenario(
            checked,
            out=folder,
            executor=executor,
            address=address,
            make_display=lambda: choose_display(quiet),
            force=force,
            resume=resume,
            report=report,
        )
    notices.info("\n".join(outcome.lines))
    if outcome.interrupted:
        raise KeyboardInterrupt
    return open(folder)


def _check_network_unchanged(scenario: Scenario) -> None:
    """Raise E503 if the object of an earlier call now gives another network.

    A function or class may use variables that have changed since.
    """
    from p2pftl.experiments.api.networks import compute_fingerprint
    from p2pftl.learning.given_network import BUILDERS

    if not isinstance(scenario.model, CustomModelSpec):
        return
    fingerprint = json.loads(scenario.model.arguments).get("fingerprint")
    if fingerprint in BUILDERS and compute_fingerprint(BUILDERS[fingerprint]) != fingerprint:
        problem = "has changed since the run began"
        fix = "restore it, or start a new run"
        raise UsageError(codes.CANNOT_RESUME, problem, where="model", fix=fix)


@contextmanager
def restore_torch_settings() -> Iterator[None]:
    """Give torch its threads back after a run, which computes with one, and deterministically."""
    import torch

    threads = torch.get_num_threads()
    mode = torch.get_deterministic_debug_mode()
    try:
        yield
    finally:
        torch.set_num_threads(threads)
        torch.set_deterministic_debug_mode(mode)
