"""Make the one list of findings that every output of a run shows.

A check takes the `Evidence` of a run, and yields findings. One without text is dropped. To add a
check, add it to `CHECKS`: as a `Rule` if it has one code and one level, and else as a function.

The checks run for the plan, after the last round, and once the models are tested. The second pass
decides the status, so a problem must not depend on the test results. The last pass is stored in
summary.json, and completes the model cards.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from operator import itemgetter
from statistics import fmean

from p2pftl.core import codes
from p2pftl.core.findings import Finding, Level, read_findings, sort_findings
from p2pftl.core.utils.terminal_text import format_count, join_names
from p2pftl.data.findings import classify_note
from p2pftl.data.grouping import group_by
from p2pftl.data.sources.listing import NO_PATIENTS_NAMED
from p2pftl.reporting.results.chance import describe_chance_caveat, is_beyond_chance
from p2pftl.reporting.results.evaluation.confounding import SiteConfounding, assess_site_confounding
from p2pftl.reporting.results.evaluation.headline import (
    ALL_SITES_NOTE,
    BASELINE_TITLES,
    FEW_TEST_PATIENTS,
    NO_VERDICT,
    SCOPE_TITLES,
    TRANSFER,
    classify_difference,
    may_divide_patients,
)
from p2pftl.reporting.results.evidence import Evidence
from p2pftl.reporting.results.missed_rounds import describe_missed_rounds
from p2pftl.reporting.results.privacy import describe_privacy_scope, list_noise_warnings
from p2pftl.reporting.results.run_state import RunState
from p2pftl.reporting.results.secure_aggregation import NOT_PRIVATE
from p2pftl.reporting.results.suspicion import abbreviate_names
from p2pftl.reporting.results.validation import AT_CHANCE, ONLY_RANKS

Check = Callable[[Evidence], Iterable[Finding]]

# At a site, the name of a twin stands before the code.
_NOTE = re.compile(r"(?:(?P<twin>\S+: )?(?P<code>E\d{3}) )?(?P<text>.*)", re.DOTALL)
_STOPS = {"interrupted": "was interrupted", "failed": "failed"}
_MEANS = ("weighted_mean", "push_sum")


def assess(run: Evidence, observed: Iterable[Finding] = ()) -> list[Finding]:
    """Return the findings of a run, the gravest first.

    Args:
        observed: what only the process of the run can know, such as why an actor died
    """
    return sort_findings([*observed, *(finding for check in CHECKS for finding in check(run))])


def list_opening_findings(state: RunState) -> list[Finding]:
    """Return the findings that a run shows before it trains, while the user can still stop it."""
    return [
        finding
        for finding in assess(Evidence(state))
        if finding.is_grave or finding.level is Level.SCRIPTED or finding.code == codes.SETTING_NOTE
    ]


def parse_note(note: str, code: str, level: Level, *, in_card: bool = False) -> Finding:
    """Convert a note to a finding. A note that begins with a code keeps it instead of `code`."""
    parts = _NOTE.fullmatch(note)
    assert parts is not None
    return Finding(parts["code"] or code, level, parts.expand(r"\g<twin>\g<text>"), in_card)


@dataclass(frozen=True)
class Rule:
    """A check whose findings have one code and one level.

    Attributes:
        text: the text, or a function that returns one text or several; see `parse_note`
        when: whether the rule applies to a run
        in_card: see `Finding`
    """

    code: str
    level: Level
    text: str | Callable[[Evidence], str | Iterable[str]]
    when: Callable[[Evidence], object] = lambda run: True
    in_card: bool = False

    def __call__(self, run: Evidence) -> list[Finding]:
        if not self.when(run):
            return []
        found = self.text(run) if callable(self.text) else self.text
        notes = [found] if isinstance(found, str) else found
        return [parse_note(note, self.code, self.level, in_card=self.in_card) for note in notes]


# ---------------------------------------------------------------------- data and test


def _check_chance(run: Evidence) -> Iterator[Finding]:
    """Yield the one verdict on whether the models have learnt anything.

    The interval of the headline decides. The validation scores speak only if there is none, or if
    they have degraded the run.
    """
    headline = run.headline
    limits = headline.score and headline.score[1:]
    is_proven = is_beyond_chance(headline.metric, limits)
    validation, degrades = run.state.diagnose_validation_scores()
    if degrades:
        if is_proven and validation == AT_CHANCE:
            validation = "the validation scores are at chance, so they do not confirm the test"
        text = f"{validation} (docs/reference/run-folder.md#runs-that-learn-nothing)"
        yield Finding(codes.LEARNT_NOTHING, Level.PROBLEM, text)
    elif describe_chance_caveat(headline.metric, limits):
        text = "the test does not show that the model is better than guessing"
        yield Finding(codes.NOT_BEYOND_CHANCE, Level.WARNING, text)
    elif not is_proven or validation.startswith(ONLY_RANKS):
        yield Finding(codes.WEAK_VALIDATION, Level.WARNING, validation)


def _check_data_notes(run: Evidence) -> Iterator[Finding]:
    for note in run.state.data_notes:
        yield parse_note(note, codes.DATA_NOTE, classify_note(note))


def _has_untold_leak(run: Evidence) -> bool:
    is_told = any(NO_PATIENTS_NAMED in note for note in run.state.data_notes)
    return may_divide_patients(run.facts.split_unit) and not is_told


def _list_confounding(run: Evidence) -> Iterable[str]:
    found = assess_site_confounding(run.facts.data.get("site_labels", {}))
    if measured := run.get_result("confounding"):
        found = SiteConfounding(**measured)
    return found.list_warnings() if found else ()


def _describe_untested_classes(run: Evidence) -> str:
    assert run.state.plan is not None
    counts = zip(
        run.state.plan.classes, run.get_result("classifier")["by_image"]["labels"], strict=False
    )
    names = join_names(name for name, count in counts if not count)
    return names and f"the test set has no case of {names}"


def _check_test_sets(run: Evidence) -> Iterator[Finding]:
    """Yield the gains whose verdict depends on the test set. Only opposite verdicts are grave."""
    headline = run.headline
    relations = {1: "above", 0: "not clearly different from", -1: "below"}
    for name, (gain, other) in headline.disputed_gains.items():
        scope, other_scope = map(SCOPE_TITLES.get, headline.by_scope)
        text = (
            f"the test set matters: the score is {relations[gain.sign]} that of"
            f" {BASELINE_TITLES[name]} {scope}, but {relations[other.sign]} it {other_scope}"
        )
        if headline.may_leak:
            text += f" ({NO_VERDICT})"
        level = Level.WARNING if gain.sign == -other.sign else Level.NOTE
        yield Finding(codes.VERDICTS_DIFFER, level, text)


def _check_sites(run: Evidence) -> Iterator[Finding]:
    """Yield the sites that the headline leaves out, and those that are better off alone."""
    sites = run.get_result("benefit").get("sites", {})
    if len(sites) < 2:
        return
    unscored = abbreviate_names({name for name, site in sites.items() if not site["used"]})
    if unscored and run.headline.scope == "own" and not run.get_result("detector"):
        cause = (
            "the test set has only one class" if run.get_result("classifier") else "it is undefined"
        )
        text = f"the result leaves out {unscored}, where {cause}"
        yield Finding(codes.SITES_NOT_SCORED, Level.NOTE, text)
    worse = {
        name
        for name, site in sites.items()
        if site["difference"] and classify_difference(site["difference"], run.headline) == "worse"
    }
    if worse:
        text = f"local training is better at {abbreviate_names(worse)}, on the local test cases"
        yield Finding(codes.LOCAL_IS_BETTER, Level.WARNING, text)


# ---------------------------------------------------------------------- training and exchange


def _describe_unfinished_run(run: Evidence) -> str:
    if run.state.site and run.summary["status"] == "interrupted":
        return "the federation may still be running, so these results are preliminary"
    return f"the run {_STOPS[run.summary['status']]}: the results cover the completed rounds"


def _describe_lost_twins(run: Evidence) -> str:
    names = join_names(row.name for row in run.state.local_twin_statuses if row.state == "lost")
    return names and f"{names} did not come back: the scores are those of the twins that remain"


def _describe_twins_without_gpu(run: Evidence) -> str:
    names = [row.name for row in run.state.honest_twin_statuses if row.compute_device == "cpu"]
    if not names or run.facts.model.get("device") != "cuda":
        return ""
    return (
        f"{format_count(len(names), 'twin')}, such as {names[0]}, had no usable GPU and computed on"
        " the CPU; `p2pftl doctor` on that machine shows why"
    )


def _describe_high_loss(run: Evidence) -> str:
    rows = run.state.honest_twin_statuses
    last = max((row.loss_round for row in rows), default=0)  # a twin that left has an early loss
    losses = [row.loss for row in rows if row.loss is not None and row.loss_round == last]
    loss = fmean(losses) if losses else 0.0
    judged = run.facts.loss_limit
    if not (judged and run.state.ran_to_end and loss > judged["limit"]):
        return ""
    return (
        f"the models have learnt little: the training loss is still {loss:.2f}; {judged['advice']}"
    )


def _describe_unfinished_twins(run: Evidence) -> str:
    rows = run.state.honest_twin_statuses
    early = sum(row.round < run.state.rounds for row in rows)
    return (
        f"{early} of {format_count(len(rows), 'twin')} did not finish all rounds" if early else ""
    )


def _check_missed_rounds(run: Evidence) -> Iterator[Finding]:
    """Yield the missed rounds, and tell scripted ones from the others."""
    state = run.state
    unscripted = state.missed_rounds.count_by_twin(state.rounds, Level.WARNING)
    missed = describe_missed_rounds(unscripted)
    if state.site and unscripted.keys() - {row.name for row in state.local_twin_statuses}:
        # A site cannot tell a peer's outage from the loss of its own connection.
        missed = f"as seen from this site, {missed}. The cause may be at either end"
    yield Finding(codes.MISSED_ROUNDS, Level.WARNING, missed)
    if missed or not state.status:  # a prediction that did not come true is of no interest
        for text in run.facts.deadline_warnings:
            yield Finding(codes.SHORT_DEADLINE, Level.WARNING, text)
    if delayed := state.missed_rounds.count_by_twin(state.rounds, Level.NOTE):
        text = f"{describe_missed_rounds(delayed)}, in the delays that followed an incident"
        yield Finding(codes.MISSED_ROUNDS, Level.NOTE, text)
    if scripted := state.missed_rounds.count_by_twin(state.rounds, Level.SCRIPTED):
        text = f"{describe_missed_rounds(scripted)}, as scripted"
        yield Finding(codes.MISSED_ROUNDS, Level.SCRIPTED, text)


def _describe_undefined_scores(run: Evidence) -> str:
    metric = run.state.metrics.leading
    key = metric.tested_key
    rows = run.state.honest_twin_statuses
    names = {row.name for row in rows if row.metrics.get("test", {}).get(key, 0) is None}
    problem = f"the test {key} of {abbreviate_names(names)} is undefined or not finite"
    return f"{problem}, so the result leaves it out" if names else ""


def _may_overwrite_gossip(run: Evidence) -> bool:
    facts = run.facts
    is_robust = facts.cloud is not None and facts.cloud["use"] == "robust"
    is_plain = facts.averages_with_neighbours and facts.policies.get("aggregator") in _MEANS
    return is_robust and is_plain and run.state.messages_lost > 0


def _describe_lagging_twins(run: Evidence) -> str:
    """Name the twins that are present at the end, but have not recovered from the faults."""
    need = (
        "a denser graph" if run.facts.robustness.get("stranded") else "more rounds with the others"
    )
    names = join_names(sorted(run.state.find_twins_behind()))
    return names and (
        f"after the faults, the last models of some twins seem to be behind the others: {names}."
        f" To catch up, they need {need}"
    )


def _describe_rejections(run: Evidence) -> str:
    counts = run.state.accepted_nobody
    twin, most = min(counts.items(), key=lambda item: (-item[1], item[0]))
    return (
        f"the aggregation rule rejected every update in {format_count(counts.total(), 'merge')} of"
        f" {format_count(len(counts), 'twin')}, most often at {twin} ({most} of"
        f" {run.state.rounds} rounds): a twin then trains only locally"
    )


def _check_suspects(run: Evidence) -> Iterator[Finding]:
    """Yield the twins and records that others distrust. A scripted attacker is no surprise."""
    records = run.state.records
    attackers = set(run.state.attackers)
    suspects = run.state.suspicion.suspects
    others = (suspects | records.suspects) - attackers
    for level, ignored in ((Level.WARNING, attackers), (Level.SCRIPTED, others)):
        names = abbreviate_names(suspects - ignored)
        text = names and f"suspected attackers in the run: {names}"
        yield Finding(codes.SUSPECTED_ATTACKER, level, text, in_card=True)
        for text in records.list_suspicious_records(ignored):
            yield Finding(codes.SUSPICIOUS_RECORD, level, text, in_card=True)
    level = Level.SCRIPTED if records.left_out <= attackers else Level.WARNING
    yield Finding(codes.HARMFUL_RECORD, level, records.describe_left_out_records())


def _describe_unnoticed_attackers(run: Evidence) -> str:
    suspects = run.state.suspicion.suspects | run.state.records.suspects
    names = abbreviate_names(run.state.attackers.keys() - suspects)
    return names and f"no twin suspected {names}"


def _list_network_notes(run: Evidence) -> list[str]:
    """Return the plan's notes on the network. Most are predictions, which a run supersedes."""
    return [
        note
        for note in run.facts.topology.get("notes", ())
        if not run.summary or note.startswith(codes.INVALID_GRAPH_ATTRIBUTE)
    ]


def _check_late_incidents(run: Evidence) -> Iterator[Finding]:
    """Yield the incidents that the run ended before. It is grave if none of their kind began."""
    state = run.state
    if not state.ran_to_end or state.is_live:
        return
    last_round = max((row.round for row in state.local_twin_statuses), default=0)
    for incidents, end, clock in (
        (run.facts.incidents, state.now, "at {:.6g} s"),
        (run.facts.round_incidents, last_round, "in round {:g}"),
    ):
        for kind, own in group_by(incidents, itemgetter("kind")).items():
            if late := [one["at"] for one in own if one["at"] > end]:
                text = (
                    f"{len(late):,} of {format_count(len(own), f'scripted {kind} incident')} never"
                    f" took place: the run ended {clock.format(end)}, and the next was due"
                    f" {clock.format(min(late))}"
                )
                level = Level.WARNING if len(late) == len(own) else Level.NOTE
                yield Finding(codes.AFTER_END_OF_RUN, level, text)


# ---------------------------------------------------------------------- the list

TEST_CHECKS: list[Check] = [
    _check_chance,
    Rule(
        codes.FEW_TEST_PATIENTS,
        Level.WARNING,
        lambda run: (
            f"with only {format_count(run.count_test_patients(), f'test {run.facts.split_unit}')},"
            " the scores are uncertain"
        ),
        when=lambda run: 0 < run.count_test_patients() < FEW_TEST_PATIENTS,
    ),
    Rule(
        codes.CLASS_NOT_TESTED,
        Level.WARNING,
        _describe_untested_classes,
        when=lambda run: run.get_result("classifier"),
    ),
    Rule(
        codes.SYNTHETIC_DATA,
        Level.NOTE,
        "the images are synthetic, so the results do not apply to real patients",
        when=lambda run: run.is_synthetic,
    ),
    Rule(
        codes.POSITIVE_CLASS_GUESSED,
        Level.NOTE,
        "the positive class was guessed; set evaluate.positive_class",
        when=lambda run: run.get_result("classifier").get("positive_assumed"),
    ),
    _check_data_notes,
]
"""The checks that also apply to a model that is tested outside a run."""

CHECKS: list[Check] = [
    # Within a level, findings keep this order.
    Rule(
        codes.UNFINISHED_RUN,
        Level.WARNING,
        _describe_unfinished_run,
        when=lambda run: run.summary.get("status") in _STOPS,
    ),
    Rule(
        codes.UNTRAINED,
        Level.PROBLEM,
        "no twin finished a round, so the models are untrained; raise duration",
        when=lambda run: run.state.rounds_in_time == 0 and not run.state.records.last,
    ),
    lambda run: read_findings(run.state.plan.setting_findings if run.state.plan else ()),
    # Data and test
    *TEST_CHECKS,
    Rule(
        codes.PATIENT_IDENTITY,
        Level.WARNING,
        "the data have no patient IDs. A patient may be in both the training and the test set,"
        " which would inflate the scores; name the patients in a table, or declare"
        " data.one_image_per_patient",
        when=_has_untold_leak,
    ),
    Rule(codes.SITE_CONFOUNDED, Level.WARNING, _list_confounding),
    Rule(
        codes.SCORED_ACROSS_SITES,
        Level.NOTE,
        ALL_SITES_NOTE,
        when=lambda run: run.headline.is_fallback,
    ),
    _check_test_sets,
    _check_sites,
    Rule(
        codes.FALSE_POSITIVES_PER_IMAGE,
        Level.NOTE,
        "false positives are per image, so a whole scan has many times more",
        when=lambda run: run.get_result("detector") and "by_scan" not in run.get_result("detector"),
    ),
    Rule(codes.UNDEFINED_SCORE, Level.WARNING, _describe_undefined_scores),
    # Exchange
    Rule(codes.PARTICIPANT_LOST, Level.WARNING, _describe_lost_twins),
    _check_missed_rounds,
    _check_late_incidents,
    Rule(
        codes.MISSED_ROUNDS,
        Level.WARNING,
        "messages were lost, so the robust cloud may have replaced newer models and undone their"
        " training. It keeps them only if the twins have a robust aggregator too, such as nnm",
        when=_may_overwrite_gossip,
    ),
    Rule(
        codes.ENDS_BEHIND,
        Level.WARNING,
        lambda run: run.facts.robustness.get("stranded", ()),
        when=lambda run: not run.state.has_stopped_training,
    ),
    Rule(
        codes.ENDS_BEHIND,
        Level.WARNING,
        _describe_lagging_twins,
        when=lambda run: run.state.has_stopped_training,
        in_card=True,
    ),
    Rule(
        codes.SEPARATE_TWINS,
        Level.WARNING,
        lambda run: run.state.influence.list_warnings(),
        when=lambda run: run.state.ran_to_end and not run.state.is_separation_scripted(),
    ),
    Rule(
        codes.SEPARATE_TWINS,
        Level.SCRIPTED,
        lambda run: [f"{text}, as scripted" for text in run.state.influence.list_warnings()],
        when=lambda run: run.state.ran_to_end and run.state.is_separation_scripted(),
    ),
    Rule(
        codes.SEPARATE_TWINS,
        Level.NOTE,
        "no twin merged the model of another",
        when=lambda run: run.facts.has_partners and run.state.status and not run.state.has_merged,
    ),
    Rule(codes.UNEQUAL_WEIGHTS, Level.WARNING, lambda run: run.facts.unequal_shares),
    Rule(
        codes.UNEQUAL_WEIGHTS,
        Level.NOTE,
        lambda run: run.state.records.describe_capped_records(),
        in_card=True,
    ),
    Rule(codes.NETWORK_NOTE, Level.NOTE, _list_network_notes),
    Rule(
        codes.NETWORK_NOTE,
        Level.NOTE,
        lambda run: run.facts.predicted.get("notes", ()) if run.facts.predicted else (),
    ),
    # Training
    Rule(codes.SETTING_NOTE, Level.NOTE, _describe_twins_without_gpu),
    Rule(codes.MODEL_NOTE, Level.NOTE, lambda run: run.facts.model.get("notes", ())),
    Rule(codes.HIGH_TRAINING_LOSS, Level.WARNING, _describe_high_loss),
    Rule(
        codes.NOT_CONVERGED,
        Level.NOTE,
        lambda run: run.state.describe_rising_score(),
        when=lambda run: (
            not (run.state.diagnose_validation_scores()[1] or _describe_high_loss(run))
        ),
    ),
    Rule(codes.ENDED_EARLY, Level.NOTE, lambda run: run.state.describe_early_stop()),
    Rule(
        codes.ENDED_EARLY,
        Level.NOTE,
        _describe_unfinished_twins,
        when=lambda run: run.state.ran_to_end,
    ),
    # Attacks and privacy
    Rule(
        codes.SCRIPTED_ATTACK,
        Level.SCRIPTED,
        lambda run: [f"the run is attacked, as scripted: {one}" for one in run.facts.attack_script],
        in_card=True,
    ),
    _check_suspects,
    Rule(
        codes.SUSPECTED_ATTACKER,
        Level.SCRIPTED,
        _describe_unnoticed_attackers,
        when=lambda run: run.summary,
    ),
    Rule(codes.NOT_ROBUST, Level.WARNING, lambda run: run.facts.robustness.get("warnings", ())),
    Rule(
        codes.NOT_ROBUST,
        Level.WARNING,
        _describe_rejections,
        when=lambda run: run.state.accepted_nobody,
    ),
    Rule(codes.DP_NOISE_TOO_LARGE, Level.WARNING, lambda run: list_noise_warnings(run.facts)),
    Rule(
        codes.PRIVACY_SCOPE,
        Level.NOTE,
        NOT_PRIVATE,
        when=lambda run: run.facts.secure_aggregation and not run.facts.privacy,
    ),
    Rule(
        codes.PRIVACY_SCOPE,
        Level.NOTE,
        lambda run: describe_privacy_scope(run.summary["privacy"], bool(run.state.site)),
        when=lambda run: run.summary.get("privacy"),
    ),
    Rule(
        codes.PRIVACY_SCOPE,
        Level.ROUTINE,
        "epsilon is that of this site's patients; other sites keep their own account",
        when=lambda run: (
            run.state.site and run.facts.privacy and "release" not in run.facts.privacy
        ),
        in_card=True,
    ),
    # Limits of most runs
    Rule(
        codes.REDUCED_PRECISION,
        Level.ROUTINE,
        "the run computed in bfloat16",
        when=lambda run: run.facts.model.get("precision") == "bf16",
        in_card=True,
    ),
    Rule(
        codes.BASELINE_IN_DOUBT,
        Level.ROUTINE,
        "the run without transfer has the same rounds and frozen layers. With other settings, it"
        " may catch up",
        when=lambda run: run.headline.gains.get(TRANSFER),
    ),
    Rule(
        codes.TEST_SITES,
        Level.ROUTINE,
        lambda run: (
            f"all test patients come from {run.facts.data['tested_site']}, which was left"
            " out of training"
        ),
        when=lambda run: run.facts.data.get("tested_site"),
    ),
    Rule(
        codes.TEST_SITES,
        Level.ROUTINE,
        "the test data come from the training sites. Results at other hospitals may differ",
        when=lambda run: not (run.is_synthetic or run.facts.has_external_test),
    ),
    Rule(
        codes.SINGLE_SEED,
        Level.ROUTINE,
        "this is a single run. Another random seed gives different results",
    ),
]
