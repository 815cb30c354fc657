"""Python API: run a scenario, open a run, and get its curves, models and figures."""

from __future__ import annotations

import html
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import cached_property
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from p2pftl import codes, events
from p2pftl.errors import CheckpointError, UsageError, suggest_name
from p2pftl.inference import trained_model
from p2pftl.optional import require_extra
from p2pftl.policy_files import PolicyFile, provide_policy_file
from p2pftl.report.figures import Figure, list_figures
from p2pftl.report.html import escape_text, make_html_table
from p2pftl.report.narrative import describe_cloud_result, describe_outcome
from p2pftl.results import record
from p2pftl.results.formatting import format_count
from p2pftl.results.summary import SUMMARY_FILE, read_metrics
from p2pftl.runner.run_folder import SCENARIO_FILE, check_outside_scenario, choose_run_path
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.methods import describe_overridden_method
from p2pftl.scenario.notebook_code import write_module
from p2pftl.scenario.parsing.yaml_text import Document, parse_yaml, read_document
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_method
from p2pftl.terminal_text import print_text

if TYPE_CHECKING:
    from pandas import DataFrame
    from torch import nn

PathOrText = str | PathLike[str]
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


def open(path: PathOrText) -> Run:
    """Open the folder of a run.

    Raises:
        CheckpointError: E501 if it has no summary, E502 if that is damaged or of another program
    """
    folder = Path(path).expanduser().absolute()
    try:
        content = (folder / SUMMARY_FILE).read_bytes()
    except (OSError, ValueError):
        fix = "give the folder of a run that has ended or was interrupted"
        raise CheckpointError(
            codes.RUN_NOT_FOUND, f"no {SUMMARY_FILE} here", where=str(path), fix=fix
        ) from None
    try:
        opened = Run(folder, json.loads(content))
        opened._repr_html_()  # reads all that the methods rely on, so that none fails later
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        problem = f"its {SUMMARY_FILE} is damaged, or not that of a run of p2pftl"
        fix = "give the folder of a run; p2pftl run --resume FOLDER writes its summary again"
        raise CheckpointError(codes.DAMAGED_STATE, problem, where=str(path), fix=fix) from None
    return opened


def load_model(path: PathOrText, *, trust: bool = False) -> Model:
    """Load a model file, such as RUN/models/ct-01.safetensors, wherever it was copied to.

    It must give the answers that its run recorded for a few drawn images; see `Model.check`.

    Args:
        path: the file
        trust: let it build its network with any installed package, not only torchvision and MONAI

    Raises:
        P2pftlError: E501, E502 or E505 for a bad file, E139 if code of its own is not beside it
    """
    return Model(trained_model.load_model(Path(path).expanduser(), trust))


@dataclass(frozen=True, repr=False)
class Run:
    """A run that has ended, or was interrupted.

    Attributes:
        path: its folder
        summary: content of summary.json
    """

    path: Path
    summary: Mapping[str, Any]

    @property
    def twins(self) -> list[str]:
        """Names of the twins."""
        return list(self.summary["twins"])

    @cached_property
    def curves(self) -> DataFrame:
        """Every score: round (from 1), virtual_time (s), twin, split, metric, value.

        `split` is train (the loss of local training), validation or test.
        """
        rows = []
        for _, event in record.read_events(self.path / record.EVENTS_FILE):
            if isinstance(event, events.TrainingFinished):
                rows.append((event.round + 1, event.t, event.twin, "train", "loss", event.loss))
            elif isinstance(event, events.Scored):
                rows += [
                    (event.round + 1, event.t, event.twin, event.split, metric, float(value))
                    for metric, value in event.metrics.items()
                    if isinstance(value, int | float)
                ]
        columns = ["round", "virtual_time", "twin", "split", "metric", "value"]
        return _make_table(rows, columns)

    @cached_property
    def figures(self) -> Mapping[str, Figure]:
        """The charts of the report by name, such as "accuracy"; `save` writes one to a file."""
        return list_figures(self.path)

    def twin(self, name: str, *, best: bool = False, trust: bool = False) -> Model:
        """Return the last model of a twin, or the one that was best on its validation images.

        For `trust` see `load_model`.

        Raises:
            CheckpointError: E501 if there is none
        """
        return load_model(trained_model.find_model_file(self.path, str(name), best), trust=trust)

    def compare(self, other: Run | PathOrText) -> DataFrame:
        """Return the mean test scores of both runs by metric, and this one's minus the other's.

        `other` may be its folder.
        One run of each decides nothing: `p2pftl compare` runs several seeds and tests them.

        Raises:
            UsageError: E613 if they have no metric in common
        """
        other = other if isinstance(other, Run) else open(other)
        ours, theirs = self.summary["mean"], other.summary["mean"]
        keys = [key for key in ours if None not in (ours[key], theirs.get(key))]
        if not keys:
            raise UsageError(
                codes.INVALID_OPTIONS, "the runs have no metric in common", fix="compare like tasks"
            )
        names = [self.path.name, other.path.name]
        names = [str(self.path), str(other.path)] if names[0] == names[1] else names
        rows = [(key, ours[key], theirs[key], ours[key] - theirs[key]) for key in keys]
        return _make_table(rows, ["metric", *names, "difference"]).set_index("metric")

    def __repr__(self) -> str:
        return (
            f"<Run {self.path}: {self.summary['status']}, {format_count(len(self.twins), 'twin')}>"
        )

    def _repr_html_(self) -> str:
        """Return the outcome in words and the twins' test scores, for a notebook."""
        document, metrics = dict(self.summary), list(read_metrics(dict(self.summary)))[:4]
        scores = {name: twin["test"] for name, twin in document["twins"].items()}
        rows = [
            [escape_text(name), *(_format_score(test.get(metric.key)) for metric in metrics)]
            for name, test in (*scores.items(), ("mean", document["mean"]))
        ]
        table = make_html_table(["twin", *(metric.title for metric in metrics)], rows)
        kind = ", synthetic data" * document["synthetic"]
        title = html.escape(f"{document['name']} ({document['status']}{kind})")
        text = f"{describe_outcome(document)} {describe_cloud_result(document, ())}".rstrip()
        return f"<p><b>{title}</b> {escape_text(text)}</p>{table}"


@dataclass(frozen=True, repr=False)
class Model:
    """The trained model of a twin."""

    _trained: trained_model.TrainedModel

    @property
    def card(self) -> Mapping[str, Any]:
        """What the file says of itself: classes in order, input, architecture."""
        return self._trained.card

    @property
    def check(self) -> str:
        """In words, how it compared with the answers of its run when it was loaded."""
        return self._trained.describe_check(self._trained.difference)

    def model(self) -> nn.Module:
        """Return the network in evaluation mode; it takes grey images [B, 1, H, W] from 0 to 1.

        docs/models.md says what it returns for each task.
        """
        return self._trained.network

    def predict(
        self, *paths: PathOrText | Iterable[PathOrText], masks: PathOrText = "masks"
    ) -> DataFrame:
        """Return the answer for every image or volume, prepared as in training; notes are printed.

        Args:
            paths: files, folders or zip files, or lists of them
            masks: folder for the masks of a segmentation; it must not exist

        Raises:
            P2pftlError: E301 if nothing can be read, E601 if `masks` exists, E510 if it cannot be
                written, E620
        """
        from p2pftl.inference.prediction import predict_files

        masks = Path(masks).expanduser()
        if "masks" in self._trained.task.data_kinds and masks.exists():
            raise UsageError(
                codes.OUTPUT_EXISTS, "exists", where=str(masks), fix="choose another folder"
            )
        lists = ([path] if isinstance(path, str | PathLike) else path for path in paths)
        files = [Path(path).expanduser() for part in lists for path in part]
        try:
            predictions = predict_files(self._trained, files, masks)
        except OSError as error:  # the readers have errors of their own
            raise trained_model.make_write_error(masks, error) from None
        for note in predictions.notes:
            print_text(f"note {note}")
        return _make_table(predictions.rows, None)

    def export(self, format: str = "torch", out: PathOrText | None = None) -> Path:
        """Write a file that runs without p2pftl, check it against the run's answers, return it.

        Args:
            format: torch (a program of `torch.export`), torchscript or onnx
            out: folder of the file; None for that of the model

        Raises:
            P2pftlError: E613 for another format, E620 if the network cannot be converted, E510 if
                the file cannot be written
        """
        from p2pftl.inference.export import FORMATS, export_model

        if format not in FORMATS:
            raise UsageError(
                codes.INVALID_OPTIONS, f"no format {format}", fix=suggest_name(format, FORMATS)
            )
        folder = Path(out or self._trained.path.parent).expanduser()
        file, check = export_model(self._trained, format, folder)
        print_text(f"model {file} ({check})")
        return file

    def __repr__(self) -> str:
        outputs = ", ".join(self.card["classes"]) or "features"
        return f"<Model of {self.card['twin']}: {outputs} ({self.check})>"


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


def _make_table(rows: list[Any], columns: list[str] | None) -> DataFrame:
    require_extra("pandas", "a table")
    import pandas

    return pandas.DataFrame(rows, columns=columns)


def _format_score(value: float | None) -> str:
    return "" if value is None else f"{value:.3f}"
