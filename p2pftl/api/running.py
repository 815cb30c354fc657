"""Run a scenario from Python."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from p2pftl import codes
from p2pftl.api.models import PathOrText
from p2pftl.api.runs import Run, open
from p2pftl.errors import UsageError
from p2pftl.policy_files import PolicyFile, provide_policy_file
from p2pftl.runner.run_folder import SCENARIO_FILE, check_outside_scenario, choose_run_path
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.methods import describe_overridden_method
from p2pftl.scenario.notebook_code import write_module
from p2pftl.scenario.parsing.yaml_text import Document, parse_yaml, read_document
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_method
from p2pftl.terminal_text import print_text

if TYPE_CHECKING:
    pass

NOTEBOOK = "notebook"  # name of the file that the objects in `classes` are written to


def run(
    scenario: PathOrText | Mapping[str, Any],
    *,
    out: PathOrText | None = None,
    classes: Mapping[str, Any] | None = None,
    variant: str | None = None,
    method: str | None = None,
    executor: Literal["local", "ray"] = "local",
    address: str | None = None,
    quiet: bool = False,
    force: bool = False,
    **settings: Any,
) -> Run:
    """Run a scenario, as `p2pftl run` does, and return the run. Progress is printed.

    Args:
        scenario: a YAML file; or its content as a mapping; or the folder of a run, which continues
        out: folder of the run; None for runs/NAME-TIME
        classes: name -> class or function of your own, which the scenario then names without a file
        variant: name of the variant of the scenario to run
        method: name of a method, such as "fedavg", that replaces that of the scenario
        executor: "local" for all twins in this process, or "ray"
        address: address of a Ray cluster, None to start one on this machine
        quiet: print only the result
        force: replace an earlier run in `out`
        settings: keys of the scenario to change, such as `rounds=5` or `training={"lr": 0.01}`; a
            mapping changes only the keys that it has, unless it is empty or has `use`

    Raises:
        P2pftlError: for everything that a user can correct
        KeyboardInterrupt: after the run was saved; `run(folder)` continues it
    """
    from p2pftl.runner.run import DEGRADED, DONE, run_scenario

    if executor not in ("local", "ray"):
        raise UsageError(
            codes.INVALID_OPTIONS, f"executor is {executor}", fix="allowed: local, ray"
        )
    file = None if isinstance(scenario, Mapping) else Path(scenario).expanduser()
    folder, resume = None if out is None else Path(out).expanduser(), False
    if file and file.is_dir():
        if folder:
            problem = "out cannot be changed when a run continues"
            raise UsageError(codes.INVALID_OPTIONS, problem, fix="leave it out")
        folder, file, resume = file, file / SCENARIO_FILE, True
    elif file and folder:
        check_outside_scenario(folder, file, "run")
    document = (
        read_document(file) if file else parse_yaml(_dump(scenario), "", fixed_place="scenario")
    )
    checked = _load_scenario(
        file or Path("scenario"), document, settings, classes or {}, variant, method
    )
    folder = folder or choose_run_path(checked.name)
    with _restore_torch_settings():
        code = run_scenario(
            checked,
            out=folder,
            executor=executor,
            address=address,
            quiet=quiet,
            force=force,
            resume=resume,
        )
    if code not in (DONE, DEGRADED):
        raise KeyboardInterrupt
    return open(folder)


def _load_scenario(
    path: Path,
    document: Document,
    settings: Mapping[str, Any],
    classes: Mapping[str, Any],
    variant: str | None,
    method: str | None,
) -> Scenario:
    """Load a scenario in which the names of `classes` stand for them, in variants too."""

    def refer_to_classes(value: Any) -> Any:
        if isinstance(value, Mapping):
            return {k: v if k == "name" else refer_to_classes(v) for k, v in value.items()}
        if isinstance(value, list | tuple):
            return [refer_to_classes(part) for part in value]
        return f"{NOTEBOOK}:{value}" if isinstance(value, str) and value in classes else value

    document = replace(document, value=refer_to_classes(document.value))
    overrides = list(_write_overrides(refer_to_classes(settings)))
    code = PolicyFile(f"{NOTEBOOK}.py", write_module(classes).encode())
    with provide_policy_file(code) if classes else nullcontext():
        scenario = load_scenario(path, overrides, variant=variant, method=method, document=document)
    if warning := describe_overridden_method(dump_method(scenario)):
        print_text(f"warning {warning}")
    for name in classes:
        if not re.search(rf"{NOTEBOOK}:{name}\b", _dump([document.value, overrides])):
            print_text(
                f'note {name} is not used: the scenario must name it, as model="{name}" does'
            )
    return scenario


def _write_overrides(settings: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield KEY=VALUE, as `--set` takes it, for each setting."""
    for key, value in settings.items():
        if isinstance(value, Mapping) and value and "use" not in value:
            yield from _write_overrides(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}={_dump(value)}"


def _dump(value: Any) -> str:
    """Return a value as JSON, which is YAML too."""
    return json.dumps(value, default=_convert_to_plain, ensure_ascii=False)


def _convert_to_plain(value: Any) -> Any:
    """Return a path as text, and any mapping, number or array of numpy as Python's."""
    if isinstance(value, PathLike):
        return str(Path(value).expanduser().absolute())
    if isinstance(value, Mapping):
        return dict(value)
    if hasattr(value, "tolist"):
        return value.tolist()
    problem = f"a setting is a {type(value).__name__}"
    raise UsageError(
        codes.INVALID_OPTIONS,
        problem,
        fix='give a class as classes={"MyNet": MyNet}, model="MyNet"',
    )


@contextmanager
def _restore_torch_settings() -> Iterator[None]:
    """Give torch its threads back after a run, which computes with one, and deterministically."""
    import torch

    threads, mode = torch.get_num_threads(), torch.get_deterministic_debug_mode()
    try:
        yield
    finally:
        torch.set_num_threads(threads)
        torch.set_deterministic_debug_mode(mode)
