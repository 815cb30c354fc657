"""Run a scenario from Python."""

from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Literal

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.plugins.given_objects import list_given_objects
from p2pftl.core.plugins.trust import grant_trust
from p2pftl.core.utils.logs import notices, show_notices
from p2pftl.experiments.api.callers_process import preserve_process
from p2pftl.experiments.api.models import PathOrText
from p2pftl.experiments.api.runs import Run, open
from p2pftl.experiments.api.scenarios import resolve_scenario_arguments
from p2pftl.experiments.runner.run_folder import (
    SCENARIO_FILE,
    check_outside_scenario,
    choose_run_path,
)
from p2pftl.reporting.report.terminal.progress_bar import show_progress
from p2pftl.scenario.load import load_scenario


@preserve_process()
@show_notices()
def run(
    scenario: PathOrText | Mapping[str, object] | None = None,
    *,
    model: object = None,
    data: object = None,
    validation: object = None,
    test: object = None,
    public: object = None,
    train: Callable[..., object] | str | None = None,
    evaluate: Callable[..., object] | str | Mapping[str, object] | None = None,
    monitor: Mapping[str, Literal["max", "min"]] | None = None,
    out: PathOrText | None = None,
    variant: str | None = None,
    method: str | None = None,
    executor: Literal["local", "ray"] = "local",
    address: str | None = None,
    quiet: bool = False,
    force: bool = False,
    report: bool = True,
    trust: bool = False,
    **settings: object,
) -> Run:
    """Run a scenario, as `p2pftl run` does, and return the run. Progress is printed.

    A network, a function such as `training={"loss": ...}`, or a policy may be a Python object, in
    `scenario` or in a keyword. Objects are not saved: pass them again to resume the run.

    Args:
        scenario: a YAML file, its content as a mapping, or the folder of a run to resume. None runs
            10 rounds on a complete graph. All other keys have the defaults of a file.
        model: an `nn.Module`, which is copied with its weights and `requires_grad` flags; or a
            class or function that returns a module, and may take the number of classes; or a name
            or `model` section as in a scenario, whose `use` may be any of these objects
        data: site -> dataset, or one dataset that is divided among the twins of `topology`; or a
            `data` section as in a scenario, whose `use` may be either of these. A dataset is a
            map-style `Dataset`, a `DataLoader`, a tuple of arrays, or a `p2pftl.Data` with labels,
            patients or a `collate_fn`. The network gets its items unchanged. Without `evaluate`,
            an item is (input, label), (input, label, patient) or {"image": ..., "label": ...}.
        validation: validation data in the form of `data`. None holds out a fifth of each twin's
            patients, and a number that fraction. With 0, every item trains.
        test: a test set on which every twin is scored, or site -> that site's test set. None holds
            out a fifth of each site's patients.
        public: the public dataset of the method fedmd. Its labels are ignored.
        train: your own `train(network, loader, round)`, which changes the network in place and may
            return the mean loss, or a dictionary of numbers. See `p2pftl.policies.TrainingRound`.
            None uses p2pftl's loop.
        evaluate: your own `evaluate(network, loader)`, which returns a dictionary of numbers, or
            the section `evaluate` of a scenario. None scores the network as a classifier.
        monitor: the name of each number that `evaluate` returns, with "max" if higher is better
            and "min" otherwise. The first one leads the report.
        out: folder of the run; None for runs/NAME-TIME
        variant: name of the variant of the scenario to run
        method: name of a method, such as "fedavg", that overrides the scenario's method
        executor: "local" for all twins in this process, or "ray"
        address: address of a Ray cluster, None to start one on this machine
        quiet: print only the result
        force: replace an earlier run in `out`
        report: write report.html, which takes some seconds
        trust: allow the scenario to name a network from any installed package, not only torchvision
            and MONAI
        settings: scenario keys to override, such as `rounds=5` or `training={"lr": 0.01}`. A
            mapping is merged into its section, but replaces the section if it is empty or has
            `use`. `topology`, or its `use`, may be a networkx graph. Keywords come after the
            scenario and after `variant`.

    Raises:
        P2pftlError: for any error that a user can correct
        KeyboardInterrupt: on an interrupt, after the run has been saved. To resume, call
            `run(folder)` with the same Python objects, such as `model` and `data`.
    """
    from p2pftl.experiments.runner.checkpoints import read_name
    from p2pftl.experiments.runner.run import run_scenario
    from p2pftl.reporting.report.terminal.live import choose_display
    from p2pftl.simulation.ray.forking.control import warm_up_fork_server

    source = scenario if isinstance(scenario, Mapping | None) else Path(scenario).expanduser()
    folder = None if out is None else Path(out).expanduser()
    resume = False
    # A folder is an earlier run, which resumes from the scenario saved in it.
    if isinstance(source, Path) and source.is_dir():
        if folder and folder.resolve() != source.resolve():
            problem = "the output folder `out` cannot be changed when a run is resumed"
            raise UsageError(codes.INVALID_OPTIONS, problem, fix="omit the argument `out`")
        folder = source
        source = source / SCENARIO_FILE
        resume = True
        if variant is not None and f"-{variant}" in read_name(folder):
            variant = None  # the saved scenario is that of the variant
    elif isinstance(source, Path) and folder:
        check_outside_scenario(folder, source, "run")
    settings |= {"model": model, "data": data, "validation": validation, "test": test}
    settings |= {"public": public, "train": train, "evaluate": evaluate, "monitor": monitor}
    has_private_cluster = executor == "ray" and address in (None, "local")
    with (
        warm_up_fork_server() if has_private_cluster else nullcontext(),
        grant_trust(trust),
        nullcontext() if quiet else show_progress(),  # the next step reads all datasets
        resolve_scenario_arguments(source, settings, executor, resume=resume) as provided,
    ):
        checked = load_scenario(*provided, variant=variant, method=method)
        objects = list_given_objects()
        folder = folder or choose_run_path(checked.name)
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
    return replace(open(folder), is_trusted=True, objects=objects)
