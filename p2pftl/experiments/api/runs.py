"""Open a run, and get its curves, models and figures."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pftl.core import codes, events
from p2pftl.core.errors import CheckpointError, UsageError
from p2pftl.core.findings import Finding
from p2pftl.core.plugins.given_objects import GivenObject, provide_objects
from p2pftl.experiments.api.models import Model, PathOrText, load_model
from p2pftl.experiments.api.tables import make_table
from p2pftl.experiments.inference import trained_model
from p2pftl.reporting.report.figures import Figure, list_figures
from p2pftl.reporting.report.narrative import describe_cloud_result
from p2pftl.reporting.report.page import render_page
from p2pftl.reporting.report.pages.verdict import assess_run
from p2pftl.reporting.results import event_log
from p2pftl.reporting.results.evaluation.headline import Headline, read_headline_score
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.reporting.results.formatting import format_count
from p2pftl.reporting.results.measurements import Measured
from p2pftl.reporting.results.summary import SUMMARY_FILE, read_metrics, read_summary
from p2pftl.reporting.results.table import Table

if TYPE_CHECKING:
    from pandas import DataFrame


def open(path: PathOrText) -> Run:
    """Open the folder of a run.

    Raises:
        CheckpointError: E501 if the folder has no summary, E502 if the summary is damaged or was
            not written by p2pftl, E505 if a newer release has written it
    """
    folder = Path(path).expanduser().absolute()
    if not os.path.isfile(folder / SUMMARY_FILE):
        fix = "give the folder of a run that has ended or was interrupted"
        raise CheckpointError(
            codes.RUN_NOT_FOUND, f"the folder has no {SUMMARY_FILE}", where=str(path), fix=fix
        )
    try:
        opened = Run(folder, read_summary(folder))
        _tabulate_scores(opened.summary)  # fails now if a field that `Run` needs is missing
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        problem = f"{SUMMARY_FILE} is damaged, or was not written by a p2pftl run"
        fix = "give the folder of a run; p2pftl run --resume FOLDER writes its summary again"
        raise CheckpointError(codes.DAMAGED_STATE, problem, where=str(path), fix=fix) from None
    return opened


@dataclass(frozen=True, repr=False)
class Run:
    """A run that has ended, or was interrupted.

    Attributes:
        path: folder of the run
        summary: content of summary.json
        is_trusted: whether the run's models may run their code, as for the result of `p2pftl.run`
        objects: the Python objects that `p2pftl.run` got, which the run's models may need
    """

    path: Path
    summary: Mapping[str, Any]
    is_trusted: bool = field(default=False, compare=False)
    objects: tuple[GivenObject, ...] = field(default=(), compare=False)

    @property
    def headline(self) -> Headline:
        """The main result, as shown in the terminal and at the top of the report.

        It has the `metric`, its `value`, the `score` with its 95 % confidence limits, and the
        `gains` over "local" training and from "transfer". Quote the score with its `caveats`.
        `other` is the same on the other test set: within sites, or common to all. The baselines
        for which its verdict differs are the `disputed_gains`.
        """
        return read_headline_score(self.summary)

    @cached_property
    def findings(self) -> list[Finding]:
        """What bears on the result, the gravest first, as in the terminal and the report.

        Each finding has a stable `code`, a `text` and a `level`: "problem", "warning", "note",
        "scripted" or "routine".
        """
        return load_run(self.path).findings

    @property
    def twins(self) -> list[str]:
        """Names of the twins."""
        return list(self.summary["twins"])

    @cached_property
    def curves(self) -> DataFrame:
        """A table of all scores: round (from 1), virtual_time (s), twin, split, metric, value.

        `split` is train (the loss, and the numbers that `train` returns), validation or test. With
        many sites, it is panel_test for scores on the panel of sites that draws the curves.

        `evaluate.measure` adds the splits models (the consensus distance), average_test,
        "test at SITE", and merge, whose `metric` is a sender and whose `value` is its weight.
        """
        measured = Measured.from_summary(self.summary)
        last_round = self.summary["stopped_after"] or self.summary["rounds"]
        rows = []
        for _, event in event_log.read_events(self.path / event_log.EVENTS_FILE):
            if isinstance(event, events.TrainingFinished):
                rows += [
                    (event.round + 1, event.t, event.twin, "train", metric, value)
                    for metric, value in event.numbers.items()
                ]
            elif isinstance(event, events.Scored):
                rows += [
                    (event.round + 1, event.t, event.twin, event.split, metric, float(value))
                    for metric, value in event.metrics.items()
                    if isinstance(value, int | float)
                ]
            elif isinstance(event, events.Merged) and "peers" in measured.wanted:
                rows += [
                    (event.round + 1, event.t, event.twin, "merge", sender, weight)
                    for sender, weight in event.weights.items()
                ]
        rows += measured.list_rows(last_round, self.summary["virtual_seconds"])
        columns = ["round", "virtual_time", "twin", "split", "metric", "value"]
        return make_table(rows, columns)

    @cached_property
    def figures(self) -> Mapping[str, Figure]:
        """The report's charts by name, such as "accuracy".

        Call `save` on a chart to write it to a file.
        """
        return list_figures(self.path)

    def twin(
        self,
        name: str,
        *,
        best: bool = False,
        model: Any = None,
        task: Any = None,
        trust: bool = False,
    ) -> Model:
        """Load a twin's final model or, with `best`, its best model on validation data.

        For `model`, `task` and `trust` see `load_model`. The result of `p2pftl.run` needs none of
        them.

        Raises:
            CheckpointError: E501 if the run has no such model
        """
        file = trained_model.find_model_file(self.path, str(name), best)
        with provide_objects(self.objects):
            return load_model(file, model=model, task=task, trust=trust or self.is_trusted)

    def compare(self, other: Run | PathOrText) -> DataFrame:
        """Return the test scores of two runs and their difference (self minus other).

        The first rows are the headline and its counterpart on the other test set. The other rows
        are means over the twins, each tested on the patients of all sites.

        `other` is a run or its folder. Two single runs cannot show a significant difference. For
        that, use `p2pftl compare`, which runs several seeds.

        Raises:
            UsageError: E613 if the runs have no metric in common
        """
        other = other if isinstance(other, Run) else open(other)
        ours, theirs = (
            {one.metric.key: one.value for one in run.headline.by_scope.values()}
            | run.summary["mean"]
            for run in (self, other)
        )
        keys = [key for key in ours if None not in (ours[key], theirs.get(key))]
        if not keys:
            raise UsageError(
                codes.INVALID_OPTIONS,
                "the runs have no metric in common",
                fix="compare runs of the same task",
            )
        names = [self.path.name, other.path.name]
        names = [str(self.path), str(other.path)] if names[0] == names[1] else names
        rows = [(key, ours[key], theirs[key], ours[key] - theirs[key]) for key in keys]
        return make_table(rows, ["metric", *names, "difference"]).set_index("metric")

    def __repr__(self) -> str:
        return (
            f"<Run {self.path}: {self.summary['status']}, {format_count(len(self.twins), 'twin')}>"
        )

    def _repr_html_(self) -> str:
        """Return an HTML summary of the run and the twins' test scores for a notebook."""
        run = load_run(self.path)
        scores = _tabulate_scores(self.summary)
        sentences = *assess_run(run).sentences, describe_cloud_result(run.summary, ())
        return render_page("run/notebook.html", "", sentences=sentences, scores=scores, run=run)


def _tabulate_scores(summary: Mapping[str, Any]) -> Table:
    metrics = list(read_metrics(dict(summary)))[:4]
    scores = {name: twin["test"] for name, twin in summary["twins"].items()}
    rows = [
        [name, *(None if test.get(one.key) is None else float(test[one.key]) for one in metrics)]
        for name, test in (*scores.items(), ("mean", summary["mean"]))
    ]
    data_note = ", synthetic data" if summary["synthetic"] else ""
    caption = f"{summary['name']} ({summary['status']}{data_note})"
    return Table(["twin", *(f">{metric.title}" for metric in metrics)], rows, caption)
