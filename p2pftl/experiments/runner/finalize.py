"""End a run: write summary and report, and describe the result."""

import logging
import shlex
import signal
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.core.findings import Finding, Level, format_findings, read_findings, select_findings
from p2pftl.core.utils.log_file import collect_versions
from p2pftl.core.utils.logs import notices
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.terminal_text import join_names
from p2pftl.experiments.runner.model_card import complete_cards
from p2pftl.experiments.runner.run_folder import MODELS_FOLDER, PUBLIC_MODEL_FILE
from p2pftl.experiments.runner.run_pass import ExecutionOutcome
from p2pftl.reporting.report.headline_text import (
    format_estimate,
    list_headline_lines,
    list_other_test_scores,
)
from p2pftl.reporting.report.narrative import (
    describe_detections,
    describe_site_scores,
    list_classifier_rates,
)
from p2pftl.reporting.report.pages.benefit import describe_peer_weights
from p2pftl.reporting.results import summary
from p2pftl.reporting.results.checks import assess
from p2pftl.reporting.results.evaluation.confounding import SiteConfounding
from p2pftl.reporting.results.evaluation.headline import (
    AUROC,
    LOCAL,
    TRANSFER,
    EvaluatedRun,
    may_divide_patients,
    read_headline_score,
)
from p2pftl.reporting.results.evaluation.summary import summarize_test_results
from p2pftl.reporting.results.evidence import Evidence
from p2pftl.reporting.results.privacy import describe_spent_privacy
from p2pftl.reporting.results.profiles import read_profiles
from p2pftl.reporting.results.public_scores import describe_public_scores
from p2pftl.reporting.results.run_state import RunState
from p2pftl.reporting.results.sites import assess_federation_confounding

logger = logging.getLogger(__name__)


@dataclass
class RunOutcome:
    """The outcome of a run, site node or comparison that ended without an exception.

    Attributes:
        folder: folder of the results; it may not exist after an early interrupt
        lines: text for the terminal: scores, files, notes, and how to resume
        degraded: whether an unplanned problem, such as a lost twin, may have affected the results
        stop_signal: signal that stopped the run (SIGALRM for the time limit), or None
    """

    folder: Path
    lines: list[str] = field(default_factory=list)
    degraded: bool = False
    stop_signal: int | None = None

    @property
    def interrupted(self) -> bool:
        return self.stop_signal is not None


def log_outcome(outcome: RunOutcome) -> RunOutcome:
    """Log how a run ended, and return `outcome`."""
    if outcome.stop_signal is not None:
        is_time_up = outcome.stop_signal == signal.SIGALRM
        cause = "the time limit" if is_time_up else signal.Signals(outcome.stop_signal).name
        logger.warning("stopped by %s", cause)
    for line in outcome.lines:
        logger.info(line)
    return outcome


def finish_run(
    folder: Path,
    outcome: ExecutionOutcome,
    local_baseline: ExecutionOutcome | None,
    executor_name: str,
    wall_seconds: float,
    line_prefix: str,
    *,
    no_transfer: ExecutionOutcome | None = None,
    report: bool = True,
    results_first: bool = False,
    shown: Sequence[Finding] = (),
) -> RunOutcome:
    """Write summary and report, and return how the run ended.

    Args:
        results_first: print the scores before the report is drawn, instead of returning them
        shown: the findings that were printed before the first round

    Raises:
        Exception: the error that stopped the run, after the partial results have been printed
    """
    try:
        document = write_summary(
            folder, outcome, local_baseline, executor_name, wall_seconds, no_transfer=no_transfer
        )
        if outcome.ran_to_end:
            findings = read_findings(document["findings"])
            complete_cards(folder / MODELS_FOLDER, outcome.summary.last_state, findings)
        lines = [line_prefix + line for line in _format_results(folder, document, outcome, shown)]
        if report and results_first:
            notices.info("\n".join(lines))
            lines = []
        page = draw_report(folder) if report else None
    except (OSError, P2pftlError) as error:
        raise outcome.error or error from None
    command = f"p2pftl report {shlex.quote(str(folder))}"
    lines.append(line_prefix + (f"report {page}" if page else f"for the report: {command}"))
    if outcome.error is not None:
        notices.info("\n".join(lines))
        raise outcome.error
    return RunOutcome(folder, lines, degraded=outcome.status == "degraded")


@track_activity("drawing the report")
def draw_report(folder: Path) -> Path:
    """Write the report of a run that has its summary, and return the report's path."""
    from p2pftl.reporting.report.pages import run_report

    return run_report.write_run_report(folder)


@track_activity("writing the results")
def write_summary(
    folder: Path,
    outcome: ExecutionOutcome,
    local_baseline: ExecutionOutcome | None,
    executor_name: str,
    wall_seconds: float,
    *,
    no_transfer: ExecutionOutcome | None = None,
) -> dict[str, Any]:
    """Write the summary of a run, and return it."""
    logger.info("writing the results to %s", folder)
    document = outcome.summary.to_dict(
        digest=outcome.digest,
        executor=executor_name,
        wall_seconds=wall_seconds,
        consensus_distance=outcome.consensus,
        versions=collect_versions(),
        local_baseline=local_baseline.summary if local_baseline else None,
    )
    if outcome.measurements:
        document["measurements"] = outcome.measurements
    if outcome.answers:
        state = outcome.summary.last_state
        passes = {
            LOCAL: local_baseline if state.facts.has_partners else None,
            TRANSFER: no_transfer,
        }
        baselines = {
            name: EvaluatedRun(ended.answers, ended.summary.last_state)
            for name, ended in passes.items()
            if ended and ended.answers
        }
        document |= summarize_test_results(EvaluatedRun(outcome.answers, state), baselines)
        entry = document["evaluation"]
        is_member = state.site and "classifier" in entry
        if is_member and (found := assess_federation_confounding(state, read_profiles(folder))):
            entry["confounding"] = asdict(found)
    else:
        may_leak = may_divide_patients(outcome.summary.last_state.facts.split_unit)
        document["headline"] = replace(read_headline_score(document), may_leak=may_leak).to_dict()
    observed = [*_explain_error(outcome.error), *outcome.observed]
    findings = assess(Evidence(outcome.summary.last_state, document), observed)
    document["findings"] = [*map(asdict, findings)]
    document["reasons"] = [finding.text for finding in select_findings(findings, Level.PROBLEM)]
    summary.write_summary(document, folder / summary.SUMMARY_FILE)
    return document


def _explain_error(error: Exception | None) -> Iterator[Finding]:
    """Yield the error that stopped a run. The text of an unexpected one may hold patient data."""
    if isinstance(error, P2pftlError):
        text = f"the run stopped at {error.format_for_files()}"
        yield Finding(codes.RUN_FAILED, Level.PROBLEM, text)
    elif error is not None:
        text = f"the run stopped at an unexpected {type(error).__name__}"
        yield Finding(codes.RUN_FAILED, Level.PROBLEM, text)


def _format_result_lines(document: dict[str, Any], state: RunState) -> Iterator[str]:
    """Yield lines with the run's main score, followed by other scores of the same predictions."""
    headline = read_headline_score(document)
    yield from list_headline_lines(headline, state)
    if headline.scope == "left_out":  # the scores below are those of the internal test
        return
    evaluation = document.get("evaluation", {})
    if classifier := evaluation.get("classifier"):
        shown_accuracy = headline.score if headline.metric.tested_key == "accuracy" else None
        yield from (f"  {line}" for line in list_classifier_rates(classifier, shown_accuracy))
        for name, alone in classifier.get("covariates", {}).items():
            if alone["difference"]:
                added = format_estimate(alone["difference"], AUROC, "+")
                yield f"  {name} alone: AUROC {alone['auroc'][0]:.3f}, the model adds {added}"
    if detector := evaluation.get("detector"):
        yield f"  {describe_detections(detector)}"


def _format_results(
    folder: Path, document: dict[str, Any], outcome: ExecutionOutcome, shown: Sequence[Finding]
) -> Iterator[str]:
    """Yield the lines that say what a run has found."""
    # Test scores, and gains over the baselines.
    yield from _format_result_lines(document, outcome.summary.last_state)
    yield from list_other_test_scores(document)
    if at_site := "sites" in document:
        yield from describe_site_scores(document)
    if outcome.status != "done":
        yield f"status {outcome.status}"
    findings = read_findings(document["findings"])
    yield from format_findings([one for one in findings if one not in shown], "in the report")
    if grave := {one.code: None for one in findings if one in shown and one.is_grave}:
        yield f"see also {join_names(grave)} above"
    yield from describe_peer_weights(document, outcome.summary.last_state.facts.split_unit)
    if pooling := document.get("evaluation", {}).get("pooling"):
        yield f"pooling: each {document['evaluation']['unit']} is scored by {pooling}"
    confounding = document.get("evaluation", {}).get("confounding")
    if confounding and at_site:
        yield f"confounding: {SiteConfounding(**confounding).describe()}"
    # Privacy, and the records that the twins exchanged.
    if "privacy" in document:
        yield f"privacy {describe_spent_privacy(document['privacy'])}"
    if "secure_aggregation" in document:
        yield f"secure aggregation: {outcome.summary.last_state.secure_sums.describe()}"
    if (records := outcome.summary.last_state.records).last:
        yield f"statistics: {records.describe()}"
    elif gaps := outcome.summary.last_state.influence.describe_gaps():
        yield f"spread: {gaps}"
    if "public_model" in document:
        yield f"public model: {describe_public_scores(document['public_model'])}"
    is_secret = document.get("privacy", {}).get("randomness") == "system"
    if is_secret and (folder / MODELS_FOLDER / PUBLIC_MODEL_FILE).is_file():
        yield f"for publication: p2pftl export {shlex.quote(str(folder))} --public"
    yield from filter(None, [outcome.cache])
    if not at_site:
        yield f"digest {outcome.digest}"


def read_outcome(folder: Path, first_line: str) -> RunOutcome:
    """Read the outcome of an already finished run from its summary."""
    document = summary.read_summary(folder)
    if document["status"] == "done":
        return RunOutcome(folder, [first_line])
    status = f"status degraded: {'; '.join(document.get('reasons', ()))}"
    return RunOutcome(folder, [first_line, status], degraded=True)
