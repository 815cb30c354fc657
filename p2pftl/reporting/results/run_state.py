"""The current state of a run, computed from its events.

The live view, the plain log lines and the summary read it. The events may come from
a truncated file or start in the middle of a run, so no event requires an earlier one.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any

from p2pftl.core import codes, events
from p2pftl.core.events import Event
from p2pftl.core.findings import Level
from p2pftl.core.metrics import Metric, MetricSet, count_scored_images
from p2pftl.reporting.results.formatting import format_count, format_metric, format_scanner
from p2pftl.reporting.results.influence import InfluenceTracker
from p2pftl.reporting.results.lag import LagTracker
from p2pftl.reporting.results.lda_provenance import RecordTracker
from p2pftl.reporting.results.missed_rounds import (
    INTERRUPTIONS,
    NETWORK_INCIDENTS,
    MissedRounds,
    is_in_effect,
)
from p2pftl.reporting.results.plan_facts import PlanInfo
from p2pftl.reporting.results.scanners.fleet import SCANNER_EVENT_TYPES, ScannerFleet, Tone
from p2pftl.reporting.results.secure_aggregation import SecureSumCounts
from p2pftl.reporting.results.suspicion import SuspicionTracker
from p2pftl.reporting.results.validation import (
    Scores,
    average_over_twins,
    describe_late_gain,
    diagnose_validation_scores,
)
from p2pftl.scanner.simulator.faults import INSTANT_FAULTS
from p2pftl.twin.absence import SCRIPTED_ABSENCES, Cause

KEPT_ROUNDS = 200  # of history, at least, in a run without a last round
# Duplicate, stale and late messages are normal in a network, so they are counted but not announced.
UNANNOUNCED_REFUSALS = frozenset(
    {codes.DUPLICATE_MESSAGE, codes.OLD_INCARNATION, codes.LATE_MESSAGE}
)

CLOUD = "cloud"
VACANT = "vacant"  # state of a seat that no site has taken


@dataclass(slots=True)
class BestScore:
    """Scores of a twin's best model, selected by the headline metric on its validation data.

    Attributes:
        round: round after which it was scored, as in the events
        test: its score on the test data, None if unknown
        peak: best validation score of any model until then
    """

    round: int
    validation: float
    test: float | None = None
    peak: float | None = None


@dataclass(slots=True)
class ParticipantStatus:
    """The state of one participant: a twin or the cloud.

    Attributes:
        name: its name; "cloud" for the cloud
        scanner: description of its scanner, "" if unknown
        activity: "training", "waiting" or "merged"
        role_cause: the reason for its current role, see `events.RoleChanged`
        has_left: whether a scripted incident took it out of the run
        is_crash_scripted: whether the scenario ordered its last crash
        has_scripted_fault: whether a scripted incident has changed its scanner
        lost: whether its process died and was not restarted
        incarnation: 1, and one more after each restart
        round: last round that it has finished, counted from 1
        loss_round: the round, counted from 0, whose training gave `loss`
        training: the loss and the further numbers of that training, by name
        headline_scores: split -> the values of the headline metric, the latest last
        scored_after: split -> round of the last of these values, counted from 1
        best_scores: each model that was the best at its time, with the current best last
        metrics: split -> all metrics of the last evaluation
        partners: participants whose updates it merged last
        staleness: mean age of the updates in its last merge, virtual seconds
        sent: number of bytes sent
        model: digest of its final model
        cloud_misses: rounds in which the cloud did not reply
        credited_rounds: rounds counted in `RunState.progress`
        site: member that runs it; "" unless this is the run of a site
        is_remote: whether it is at another site, and so known only by what it reports
        train_images: number of training images, or 0 if unknown. The same applies to
            `validation_images` and `test_images`.
        tested_after: round of its last test, counted from 1
    """

    name: str
    scanner: str = ""
    activity: str = "waiting"
    role_cause: str = Cause.PRESENT
    open_outages: int = 0
    has_left: bool = False
    not_joined: bool = False
    crashed: bool = False
    is_crash_scripted: bool = False
    has_scripted_fault: bool = False
    lost: bool = False
    done: bool = False
    incarnation: int = 1
    round: int = 0
    loss: float | None = None
    loss_round: int = 0
    training: Mapping[str, float] = field(default_factory=dict)
    headline_scores: dict[str, list[float]] = field(
        default_factory=lambda: {"validation": [], "test": []}
    )
    scored_after: dict[str, int] = field(default_factory=dict)
    best_scores: list[BestScore] = field(default_factory=list)
    metrics: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    partners: tuple[str, ...] = ()
    staleness: float | None = None
    sent: int = 0
    model: str = ""
    cloud_misses: int = 0
    credited_rounds: int = 0
    site: str = ""
    is_remote: bool = False
    train_images: int = 0
    validation_images: int = 0
    compute_device: str = ""
    test_images: int = 0
    tested_after: int | None = None

    @property
    def is_absent_by_round(self) -> bool:
        """Whether the twin is within an absence that the scenario scripts by round."""
        return self.role_cause in SCRIPTED_ABSENCES

    @property
    def state(self) -> str:
        """A short label for the participant's state, the most serious if several apply."""
        states = (
            (VACANT, self.activity == VACANT),
            ("lost", self.lost),
            ("left", self.has_left),
            ("done", self.done),
            ("crashed", self.crashed),
            ("absent" if self.site else "down", self.open_outages > 0),
            ("not yet", self.not_joined),
            ("absent", self.is_absent_by_round),
            ("catching up", self.role_cause == Cause.BEHIND and self.activity != "training"),
        )
        return next((word for word, holds in states if holds), self.activity)

    def last_score(self, split: str) -> float | None:
        """Return the last value of the headline metric on `split`."""
        scores = self.headline_scores.get(split)
        return scores[-1] if scores else None

    @property
    def best_score(self) -> BestScore | None:
        return self.best_scores[-1] if self.best_scores else None

    def update_best_score(self, event: events.Scored, metric: Metric) -> None:
        """Update `best_scores` with a new value of `metric`."""
        best = self.best_score
        value = event.metrics.get(metric.key)
        if event.split == "validation":
            peak = best.peak if best else None
            images = count_scored_images(event.metrics, self.validation_images)
            if value is not None and metric.replaces_best(value, peak, images):
                if metric.is_better(value, peak):
                    peak = float(value)
                self.best_scores.append(BestScore(event.round, float(value), peak=peak))
        elif event.split == "test" and best is not None and best.round == event.round:
            best.test = value


@dataclass(slots=True)
class StatusMessage:
    """A status message about the run, shown in the terminal and the log.

    Attributes:
        t: virtual seconds
        kind: key for merging repeats. Consecutive notes with the same non-empty key become one note
            with a count.
    """

    t: float
    tone: Tone
    text: str
    kind: str = ""
    count: int = 1


class RunState:
    """The state of a run after the events fed so far.

    `apply_event` takes about a microsecond and never raises on an unexpected event.
    """

    def __init__(self) -> None:
        self.plan: events.RunPlanned | None = None
        self.facts = PlanInfo()
        self.is_live = False  # the run uses real time, at a site or in a rehearsal
        self.site = ""  # name of this site, if the run is at one
        self.fingerprint = ""  # fingerprint of the federation terms, at a site
        self.metrics = MetricSet()
        self.early_stop: events.StoppedEarly | None = None
        self.rounds_in_time: int | None = None  # of the fastest twin, once `duration` is over
        self.rows: dict[str, ParticipantStatus] = {}
        self.attackers: Mapping[str, Sequence[str]] = {}  # scripted ones, with their attacks
        self.accepted_nobody: Counter[str] = Counter()  # rounds, by twin
        self.cloud: ParticipantStatus | None = None
        self.now = 0.0
        self.first_round = 1
        self.status = ""
        self.messages_sent = self.messages_lost = self.messages_refused = 0
        self.messages_queued = 0  # in live mode, for a receiver that was absent or done
        self.messages_late = 0  # among the refused ones
        self.bytes = 0
        self.cloud_merges = 0
        self.cloud_last_twins = 0
        self.cloud_groups: tuple[tuple[str, ...], ...] = ()
        self.cloud_scores: Mapping[str, float] = {}
        self.unscripted_losses = 0
        self.has_merged = False  # whether any twin has used what another participant sent
        self.data_notes: Sequence[str] = ()
        self.credited_rounds = 0
        self.fleet = ScannerFleet()
        self.privacy_spent: dict[str, events.PrivacySpent] = {}  # the last of each twin
        self.missed_rounds = MissedRounds()
        self.influence = InfluenceTracker(self.facts)
        self.lags = LagTracker(self.facts)
        self.suspicion = SuspicionTracker()
        self.secure_sums = SecureSumCounts()
        self.records = RecordTracker()
        self._validation: dict[int, dict[str, Mapping[str, Any]]] = {}  # by round and honest twin
        self._tests: dict[int, dict[str, Mapping[str, Any]]] = {}  # only the leading metric
        self.score_counts: Counter[str] = Counter()
        self._latest_round = 0  # that any twin has finished, counted from 1
        self.notes: deque[StatusMessage] = deque(maxlen=64)
        self.note_count = 0
        self._first_kept_round = 0

    def apply_event(self, event: Event) -> None:
        """Update the state with the next event."""
        if event.t > self.now:
            self.now = event.t
        self.missed_rounds.apply_event(event)
        self.influence.apply_event(event)
        self.lags.apply_event(event)
        handler = _STATE_EVENT_HANDLERS.get(type(event))
        if handler is not None:
            handler(self, event)

    # ------------------------------------------------------------------ queries

    @property
    def headline_metric(self) -> Metric:
        return self.metrics.leading

    @property
    def time_axis_label(self) -> str:
        """The label for event times: "elapsed time" or "virtual time"."""
        return "elapsed time" if self.is_live else "virtual time"

    @property
    def local_twin_statuses(self) -> list[ParticipantStatus]:
        """The status of each local twin, excluding the twins of other sites."""
        return [row for row in self.rows.values() if not row.is_remote]

    @property
    def hosts_single_twin(self) -> bool:
        """Whether this is a live run in which the local site hosts exactly one twin."""
        return bool(self.site) and len(self.local_twin_statuses) == 1

    @property
    def honest_twin_statuses(self) -> list[ParticipantStatus]:
        """The local twins that are not scripted attackers. Mean scores use only these."""
        return [row for row in self.local_twin_statuses if row.name not in self.attackers]

    @property
    def runs_indefinitely(self) -> bool:
        """Whether this is a live run that keeps learning from new studies indefinitely."""
        return bool(self.facts.live and self.facts.live.get("new_studies"))

    @property
    def rounds(self) -> int:
        """Number of rounds per twin, as planned or as reduced by early stopping or `duration`.

        In a federation without a last round, this is the number of rounds up to the end of the
        current cycle.
        """
        if self.rounds_in_time:
            return self.rounds_in_time
        plan = self.early_stop or self.plan
        if plan and self.runs_indefinitely:
            rows = self.local_twin_statuses or self.rows.values()
            return max(1, -(-max(row.round for row in rows) // plan.rounds)) * plan.rounds
        if plan and self.facts.live:  # an interrupted secure sum adds rounds
            return max([plan.rounds, *(row.round for row in self.local_twin_statuses)])
        return plan.rounds if plan else 0

    @property
    def split(self) -> str:
        """The data split whose scores are displayed: "test" or "validation".

        Test scores are used if they exist and either the run is over or they are at least as
        frequent as validation scores.
        """
        tests = self.score_counts["test"]
        # A twin's test score follows its validation score, and the view may be drawn in between.
        is_frequent = tests + 1 >= self.score_counts["validation"]
        # A live site is tested at every evaluation. Its log lacks a test score only after a kill.
        if tests and (self.status or is_frequent or self.facts.live):
            return "test"
        return "validation"

    @property
    def stopped_after(self) -> int | None:
        """The number of rounds of a run that ends before its last planned round, else None."""
        if self.rounds_in_time is not None:
            return self.rounds_in_time
        return self.early_stop.rounds if self.early_stop else None

    @property
    def progress(self) -> float:
        """Fraction of the run that is complete, by its rounds or its `duration`."""
        elapsed = self.now / self.facts.duration if self.facts.duration else 0.0
        return max(self._round_progress, elapsed)

    @property
    def _round_progress(self) -> float:
        """Fraction of all rounds that are complete, from 0 to 1.

        A twin that left or was lost counts as finished. A site counts only its own twins, or all
        members' twins if it has none.
        """
        if self.site:
            rows = self.local_twin_statuses or [row for row in self.rows.values() if row.site]
            return fmean(row.round for row in rows) / self.rounds if rows else 0.0
        if self.ran_to_end:
            return 1.0
        if self.facts.has_sleepers:
            return self._latest_round / self.rounds
        total = self.rounds * len(self.rows)
        return self.credited_rounds / total if total else 0.0

    @property
    def mean_round(self) -> int:
        """Number of rounds that the twins have done on average, or at most once the time is up."""
        if self.rounds_in_time is not None:
            return self.rounds_in_time
        return int(self._round_progress * self.rounds + 1e-9)

    @property
    def has_stopped_training(self) -> bool:
        """Whether no local twin has a round left. This holds before the status is known."""
        return all(row.done or row.lost for row in self.local_twin_statuses)

    @property
    def ran_to_end(self) -> bool:
        return self.status in ("done", "degraded")

    @property
    def degraded(self) -> bool:
        """Whether the run ended with problems, or a process failed unexpectedly."""
        return self.status == "degraded" or self.unscripted_losses > 0

    @property
    def epsilon(self) -> float:
        """The largest privacy budget (epsilon) that any twin has spent so far."""
        return max((spent.epsilon for spent in self.privacy_spent.values()), default=0.0)

    def describe_early_stop(self) -> str:
        """Describe why the run stops early, or return "" if it does not."""
        if self.rounds_in_time is not None:
            fewest = min(row.round for row in self.rows.values())
            rounds = format_count(self.rounds_in_time, "round")
            if fewest < self.rounds_in_time:
                rounds = f"{fewest} to {rounds}"
            return f"the run reached its duration of {self.facts.duration:g} s after {rounds}"
        stop = self.early_stop
        if stop is None:
            return ""
        return (
            f"the run ends after round {stop.rounds}: validation {self.metrics[stop.metric].title}"
            f" has not been better than {format_metric(stop.best)} for"
            f" {format_count(stop.evaluations, 'evaluation')}"
        )

    def describe_refused_messages(self) -> str:
        """Describe how many messages were refused, noting if all were late or duplicates."""
        text = f"{self.messages_refused:,} refused"
        if 0 < self.messages_late == self.messages_refused:
            text += " as late"
        return text

    def describe_undelivered_messages(self) -> str:
        """Describe how many messages were lost or, in a live run, sent to inactive partners."""
        if self.is_live:
            return f"{self.messages_queued:,} to inactive partners"
        return f"{self.messages_lost:,} lost"

    def diagnose_validation_scores(self) -> tuple[str, bool]:
        """Check whether the validation scores collapsed or stayed at chance level.

        Return a description of the problem ("" if there is none) and whether it marks the run as
        degraded.
        """
        samples = {name: twin.validation or 0 for name, twin in self.facts.twins.items()}
        # No number of rounds improves a head that is computed from all records.
        is_final = bool(self.records.last)
        data = self.facts.data
        patients = sum(samples.values()) * data.get("patients", 1) / (data.get("images") or 1)
        return diagnose_validation_scores(
            self._validation, self.metrics.leading, samples, is_final=is_final, patients=patients
        )

    def describe_rising_score(self) -> str:
        """Say that the main score or a linear head's loss was still improving, or return ""."""
        if self.early_stop or self.records.last:  # more rounds do not change a closed-form head
            return ""
        lead = self.metrics.leading
        tests: Mapping[int, Scores] = self._tests
        if self.facts.has_sleepers and not lead.test:  # other twins, but the same patients
            tests = average_over_twins(tests, lead.key)
        curves = [("validation", self._validation, lead), ("test", tests, lead)]
        if self.facts.model.get("is_linear_probe") and "loss" in self.metrics.keys:
            curves.append(("validation", self._validation, self.metrics["loss"]))  # it is convex
        for split, history, metric in curves:
            if gain := describe_late_gain(history, metric):
                return f"training has not converged: {split} {gain}; try more rounds"
        return ""

    def find_twins_behind(self) -> set[str]:
        """Return the twins that are present at the end, but whose models lack training.

        The result is empty without a common model, and in a run without faults, in which twins may
        lag only by design.
        """
        has_incidents = any(one["kind"] in NETWORK_INCIDENTS for one in self.facts.incidents)
        has_losses = self.messages_lost or self.missed_rounds.count_by_twin(self.rounds)
        if not (self.facts.has_partners and (has_incidents or has_losses)):
            return set()
        behind = self.lags.find_twins_behind()
        has_peers = len(self.facts.twins.keys() - self.influence.gone) > 1
        if has_peers and not self.influence.find_groups():  # groups have a finding of their own
            behind |= self.lags.find_twins_cut_off()
        return behind - self.influence.gone - self.facts.attacks.keys()

    def is_separation_scripted(self) -> bool:
        """Return whether only scripted incidents can have left twins unheard or separate."""
        is_connected = self.facts.cloud or self.facts.topology.get("diameter") is not None
        has_other_misses = self.missed_rounds.count_by_twin(self.rounds, Level.WARNING)
        if not is_connected or has_other_misses or self.unscripted_losses or self.accepted_nobody:
            return False
        if not self.influence.find_groups():
            hindered = self.missed_rounds.count_by_twin(self.rounds, Level.SCRIPTED)
            return hindered.keys() >= {*self.influence.list_unheard()}
        clocks = (self.facts.incidents, self.now), (self.facts.round_incidents, self.rounds)
        return any(
            one["kind"] in INTERRUPTIONS and is_in_effect(one, end, end)
            for incidents, end in clocks
            for one in incidents
        )

    def round_number(self, number: int) -> int:
        """Convert the round number of an event to one that counts from 1."""
        return number - self.first_round + 1

    def format_score_title(self, split: str, key: str = "") -> str:
        """Return a title for the twins' scores on `split`, distinct from that of the main score.

        Args:
            key: key of the metric, by default the leading one
        """
        metric = self.metrics[key] if key else self.metrics.leading
        title = f"{split} {metric.title}"
        has_sites = len(self.rows) > 1 and any(other.test == "own" for other in self.metrics)
        if split == "test" and has_sites and not metric.test and "all sites" not in title:
            return f"{title} on all sites"
        return title

    def score_range(self, split: str) -> tuple[float, float, float] | None:
        """Return mean, lowest and highest of the honest twins' last scores on `split`."""
        rows = self.honest_twin_statuses
        if self.facts.has_sleepers:  # their scores are those of old models
            latest = max((row.scored_after.get(split, 0) for row in rows), default=0)
            rows = [row for row in rows if row.scored_after.get(split) == latest]
        values = [value for row in rows if (value := row.last_score(split)) is not None]
        return (fmean(values), min(values), max(values)) if values else None

    def find_outdated_score_round(self) -> int | None:
        """Return the round of the displayed scores if later rounds had no evaluation, else None."""
        rows = [row for row in self.honest_twin_statuses if self.split in row.scored_after]
        if not rows:
            return None
        scored_round = max(row.scored_after[self.split] for row in rows)
        # `mean_round` can be ahead of every twin, because a twin that left counts as finished.
        current_round = min(self.mean_round, max(row.round for row in rows))
        return scored_round if scored_round < current_round else None

    def mean_loss(self) -> float | None:
        """Return the mean of the honest twins' last training losses."""
        values = [row.loss for row in self.honest_twin_statuses if row.loss is not None]
        return fmean(values) if values else None

    def all_participants(self) -> Iterator[ParticipantStatus]:
        """Yield all twins, then the cloud if there is one."""
        yield from self.rows.values()
        if self.cloud is not None:
            yield self.cloud

    def get_participant(self, name: str) -> ParticipantStatus:
        """Return the status of `name`, creating it if it is new."""
        if name == CLOUD:
            if self.cloud is None:
                self.cloud = ParticipantStatus(CLOUD)
            return self.cloud
        row = self.rows.get(name)
        if row is None:
            row = self.rows[name] = ParticipantStatus(name)
        return row

    def affected_twins(self, event: events.IncidentBegan | events.IncidentEnded) -> tuple[str, ...]:
        """Return the names of the twins that an incident affects."""
        for incident in self.facts.incidents:
            if incident.get("kind") != event.kind:
                continue
            twins = tuple(incident.get("twins", ()))
            times = (incident.get("at"), incident.get("until"))
            same_incident = incident.get("text") == event.text or event.t in times
            if same_incident and (not event.twin or event.twin in twins):
                return twins
        return (event.twin,) if event.twin else ()

    # ------------------------------------------------------------------ event handlers

    def _on_run_planned(self, event: events.RunPlanned) -> None:
        self.plan = event
        self.data_notes = event.data_notes
        self.metrics = MetricSet.from_list(event.metrics)
        facts = self.facts = PlanInfo.from_mapping(event.facts)
        self.influence = InfluenceTracker(facts)
        self.lags = LagTracker(facts)
        for name, twin in facts.twins.items():
            self.get_participant(name).scanner = format_scanner(twin.scanner)
        if (live := facts.live) is not None:
            self.is_live = True
            self.first_round = 0
            self.site = live.get("site", "")
            self.fingerprint = live.get("fingerprint", "")
            if self.site:
                for row in self.rows.values():
                    row.is_remote = row.name not in live["twins"]
                    row.site = "" if row.is_remote else self.site
        self.attackers = facts.attacks
        if facts.cloud:
            self.get_participant(CLOUD)
        for incident in facts.incidents:
            if incident.get("kind") == "join":
                for name in incident.get("twins", ()):
                    self.get_participant(name).not_joined = True

    def _on_twin_ready(self, event: events.TwinReady) -> None:
        row = self.get_participant(event.twin)
        row.scanner = format_scanner(event.scanner) or row.scanner
        row.incarnation = max(row.incarnation, event.incarnation)
        row.train_images = event.train
        row.test_images = event.test
        row.validation_images = event.validation
        row.compute_device = event.compute_device

    def _on_training_started(self, event: events.TrainingStarted) -> None:
        row = self.get_participant(event.twin)
        row.activity = "training"
        row.not_joined = False
        self.first_round = min(self.first_round, event.round)

    def _on_training_finished(self, event: events.TrainingFinished) -> None:
        row = self.get_participant(event.twin)
        row.activity = "waiting"
        row.loss = event.loss
        row.loss_round = event.round
        row.training = event.numbers

    def _on_role_changed(self, event: events.RoleChanged) -> None:
        row = self.get_participant(event.twin)
        was_absent = row.is_absent_by_round
        row.role_cause = event.cause
        if row.is_absent_by_round and not was_absent:
            self._add_note(
                event.t, "scripted", f"{row.name} is absent from round {event.round + 1}"
            )
        elif was_absent and not row.is_absent_by_round:
            self._add_note(event.t, "good", f"{row.name} is back in round {event.round + 1}")

    def _on_privacy_spent(self, event: events.PrivacySpent) -> None:
        last = self.privacy_spent.get(event.twin)
        self.privacy_spent[event.twin] = event
        if event.exhausted and not (last and last.exhausted):
            text = (
                f"{event.twin} has spent its privacy budget (epsilon {event.epsilon:g}):"
                " it stops training and only merges"
            )
            self._add_note(event.t, "warn", text)

    def _on_merge_rejected(self, event: events.MergeRejected) -> None:
        self._add_note(event.t, "warn", f"{event.twin}: {event.reason}", kind=f"merge {event.twin}")

    def _on_training_rejected(self, event: events.TrainingRejected) -> None:
        self.get_participant(event.twin).activity = "waiting"
        self._add_note(
            event.t,
            "warn",
            f"local training of {event.twin} was discarded: {event.reason}",
            kind=f"training {event.twin}",
        )

    def _on_message_sent(self, event: events.MessageSent) -> None:
        self.messages_sent += 1
        if event.arrives is None:
            if self.is_live:
                self.messages_queued += 1
            else:
                self.messages_lost += 1
        self.bytes += event.bytes
        self.get_participant(event.twin).sent += event.bytes

    def _on_message_refused(self, event: events.MessageRefused) -> None:
        if event.code in UNANNOUNCED_REFUSALS:
            self.messages_late += 1
        elif not self.suspicion.was_refused_before(event):
            reason = f"{event.code} {event.reason}".rstrip()
            text = f"{event.twin} refused a message of {event.sender}: {reason}"
            self._add_note(
                event.t, "warn", text, kind=f"refused {event.twin} {event.sender} {event.code}"
            )
        self._count_refusal(event)

    def _on_update_refused(self, event: events.UpdateRefused) -> None:
        if not self.suspicion.was_refused_before(event):
            text = f"{event.twin} refused the model of {event.sender}: {event.reason}"
            self._add_note(event.t, "warn", text)
        self._count_refusal(event)

    def _count_refusal(self, event: events.MessageRefused | events.UpdateRefused) -> None:
        self.messages_refused += 1
        if self.suspicion.add_refusal(event):
            tone: Tone = "scripted" if event.sender in self.attackers else "bad"
            self._add_note(event.t, tone, self.suspicion.describe_suspect(event.sender))

    def _on_merged(self, event: events.Merged) -> None:
        row = self.get_participant(event.twin)
        row.activity = "merged"
        row.partners = tuple(sorted(name for name in event.weights if name != event.twin))
        row.staleness = event.staleness
        self.has_merged |= bool(row.partners)
        # Count merges in which a robust rule gave every update zero weight, and warn the first
        # time.
        has_rule = self.facts.robustness.get("tolerates") and event.twin not in self.attackers
        if has_rule and event.weights and not any(event.weights.values()):
            self.accepted_nobody[event.twin] += 1
            if self.accepted_nobody[event.twin] == 1:
                text = f"the aggregation rule of {event.twin} rejected all received models"
                self._add_note(event.t, "warn", text)

    def _on_records_merged(self, event: events.RecordsMerged) -> None:
        if event.twin in self.attackers:
            return
        self.has_merged |= event.used > 1
        for finding in self.records.record_merge(event):
            self._add_note(event.t, "warn", finding, kind=finding)

    def _on_totals_checked(self, event: events.TotalsChecked) -> None:
        if event.twin in self.attackers:
            return
        for problem in event.refused:
            if not any(problem in known.refused for known in self.records.totals.values()):
                self._add_note(event.t, "bad", problem, kind=problem)
        self.records.totals[event.twin] = event
        self.records.scores.pop(event.twin, None)  # they are reported again if they still apply

    def _on_scores_summed(self, event: events.ScoresSummed) -> None:
        if event.twin not in self.attackers:
            self.records.scores[event.twin] = event

    def _on_pooling_chosen(self, event: events.PoolingChosen) -> None:
        self.records.pooling.setdefault(event.label, {})[event.twin] = event

    def _on_peers_weighted(self, event: events.PeersWeighted) -> None:
        if event.twin not in self.attackers:
            self.records.peer_weights[event.twin] = event
            if event.is_personalised:
                self.records.personalised.add(event.twin)

    def _on_secure_sum(self, event: events.SecureSumCompleted | events.SecureSumAborted) -> None:
        if note := self.secure_sums.count_secure_sum(event):
            self._add_note(event.t, "warn", note, kind=note)

    def _on_scored(self, event: events.Scored) -> None:
        row = self.get_participant(event.twin)
        row.metrics[event.split] = event.metrics
        if event.split == "test":
            row.tested_after = self.round_number(event.round)
        is_judged = event.twin not in self.attackers and not row.is_remote
        if is_judged and event.split == "validation":
            self._validation.setdefault(event.round, {})[event.twin] = event.metrics
        elif is_judged and self.facts.draws_test_curves(event.twin, event.split):
            key = self.metrics.leading.key
            self._tests.setdefault(event.round, {})[event.twin] = {key: event.metrics.get(key)}
        if not (row.is_remote and self.local_twin_statuses):
            self.score_counts[event.split] += 1
        self.metrics = self.metrics.add_undeclared(event.metrics)
        row.update_best_score(event, self.headline_metric)
        value = event.metrics.get(self.headline_metric.key)
        if value is not None:
            row.headline_scores.setdefault(event.split, []).append(float(value))
            row.scored_after[event.split] = self.round_number(event.round)

    def _on_round_done(self, event: events.RoundDone) -> None:
        row = self.get_participant(event.twin)
        self.first_round = min(self.first_round, event.round)
        row.round = max(row.round, self.round_number(event.round))
        self._latest_round = max(self._latest_round, row.round)
        self.has_merged |= event.heard > 0  # a custom exchange may report no weights
        self.fleet.save_totals(event.twin, event.round + 1)
        self._update_progress(row)
        if self.runs_indefinitely and row.round > self._first_kept_round + 2 * KEPT_ROUNDS:
            self._forget_rounds_before(row.round - KEPT_ROUNDS)

    def _forget_rounds_before(self, first: int) -> None:
        """Drop old history, because a node that learns from new studies may run for years."""
        self._first_kept_round = first
        self.lags.forget_rounds_before(first)
        self.fleet.forget_rounds_before(first)
        for history in self._validation, self._tests:
            for round in sorted(history)[:-KEPT_ROUNDS]:
                del history[round]
        for row in self.rows.values():
            del row.best_scores[:-KEPT_ROUNDS]
            for scores in row.headline_scores.values():
                del scores[:-KEPT_ROUNDS]

    def _on_cloud_merged(self, event: events.CloudMerged) -> None:
        self.cloud_merges += 1
        self.cloud_last_twins = len(event.twins)
        scores = {key: value for key, value in event.figures.items() if key in self.metrics}
        self.cloud_scores = scores or self.cloud_scores
        if event.groups != self.cloud_groups and (self.cloud_groups or len(event.groups) > 1):
            parts = "; ".join(", ".join(group) for group in event.groups)
            self._add_note(
                event.t,
                "warn",
                f"the cloud keeps {format_count(len(event.groups), 'model')} now: {parts}",
                kind="groups",
            )
        self.cloud_groups = event.groups
        row = self.get_participant(CLOUD)
        row.round = event.round
        row.activity = "merged"

    def _on_cloud_missed(self, event: events.CloudMissed) -> None:
        self.get_participant(event.twin).cloud_misses += 1
        self._add_note(
            event.t, "warn", "no reply from the cloud: twins go on without it", kind="missed"
        )

    def _on_incident_began(self, event: events.IncidentBegan) -> None:
        for row in map(self.get_participant, self.affected_twins(event)):
            if event.kind == "outage":
                row.open_outages += 1
            elif event.kind == "leave" and not row.done:
                row.has_left = True
            elif event.kind not in NETWORK_INCIDENTS:
                row.has_scripted_fault = True
            self._update_progress(row)
            if event.kind == "join":
                row.not_joined = False
        kind = f"crash {event.twin}" if event.kind == "crash" else ""
        self._add_note(event.t, "warn" if self.is_live else "scripted", event.text, kind)

    def _on_incident_ended(self, event: events.IncidentEnded) -> None:
        for row in map(self.get_participant, self.affected_twins(event)):
            if event.kind == "outage":
                row.open_outages = max(0, row.open_outages - 1)
            elif event.kind == "leave":
                row.has_left = False
            self._update_progress(row)
        # A restart event announces the end of a crash. Joins and instant faults have no duration.
        if self.is_live:
            self._add_note(event.t, "good", event.text)
        elif event.kind not in ("crash", "join", *INSTANT_FAULTS):
            self._add_note(
                event.t, "good", describe_incident_end(event, self.affected_twins(event))
            )

    def _on_crashed(self, event: events.Crashed) -> None:
        row = self.get_participant(event.twin)
        row.crashed = True
        row.is_crash_scripted = event.scripted
        row.activity = "waiting"
        if not event.scripted:
            self.unscripted_losses += 1
        if event.scripted and self.notes and self.notes[-1].kind == f"crash {event.twin}":
            return
        how = "was killed, as scripted" if event.scripted else "died, not scripted"
        self._add_note(
            event.t, "scripted" if event.scripted else "bad", f"{event.twin}'s process {how}"
        )

    def _on_restarted(self, event: events.Revived) -> None:
        row = self.get_participant(event.twin)
        row.crashed = False
        row.role_cause = Cause.PRESENT
        row.incarnation = event.incarnation
        # The twin resumes from a checkpoint, so discard the results of later rounds.
        row.best_scores = [best for best in row.best_scores if best.round < event.round]
        self.fleet.restore_totals(event.twin, event.round)
        self._add_note(
            event.t,
            "good",
            f"{event.twin} is back as incarnation {event.incarnation}, after"
            f" {format_count(event.round, 'round')}",
        )

    def _on_twin_lost(self, event: events.TwinLost) -> None:
        row = self.get_participant(event.twin)
        if not row.crashed:  # `_on_crashed` has already handled a loss that follows a crash
            self.unscripted_losses += 1
        row.lost = True
        self._update_progress(row)
        self._add_note(event.t, "bad", f"{event.twin} did not come back: {event.reason}")

    def _on_twin_done(self, event: events.TwinDone) -> None:
        row = self.get_participant(event.twin)
        row.done = True
        row.model = event.model
        row.round = event.rounds
        self._update_progress(row)

    def _on_twin_reported(self, event: events.TwinReported) -> None:
        row = self.get_participant(event.twin)
        row.activity = event.state
        row.site = event.site
        if row is self.cloud:
            row.is_remote = event.site != self.site
        if not row.is_remote:  # a local twin's other fields come from its own events
            return
        if event.state == VACANT:  # the next twin in this seat must not inherit these results
            row.metrics = {}
            row.headline_scores = {}
            row.scored_after = {}
            row.tested_after = None
            row.done = False
            event = events.TwinReported(t=event.t, site="", state=VACANT)
        row.round = event.round
        row.partners = event.partners
        row.sent = event.bytes_sent
        row.train_images = event.train
        row.test_images = event.test

    def _on_notice(self, event: events.Notice) -> None:
        self._add_note(event.t, event.tone, event.text)

    def _on_stopped_early(self, event: events.StoppedEarly) -> None:
        self.early_stop = event
        for row in self.rows.values():
            self._update_progress(row)
        self._add_note(event.t, "info", self.describe_early_stop())

    def _on_duration_reached(self, event: events.DurationReached) -> None:
        self.get_participant(event.twin).round = event.rounds
        self.rounds_in_time = max(row.round for row in self.rows.values())

    def _on_scanner_event(self, event: Event) -> None:
        self.get_participant(event.twin)
        note = self.fleet.apply_event(event)
        if note is not None:
            self._add_note(event.t, *note)

    def _on_run_finished(self, event: events.RunFinished) -> None:
        self.status = event.status

    def _update_progress(self, row: ParticipantStatus) -> None:
        """Update the sum of rounds done, so that `progress` needs no loop over all twins."""
        if row is self.cloud:
            return
        # With a duration, the planned rounds may be far more than any twin will do.
        finished = (row.done or row.lost or row.has_left) and not self.facts.duration
        credit = self.rounds if finished else min(row.round, self.rounds)
        self.credited_rounds += credit - row.credited_rounds
        row.credited_rounds = credit

    def _add_note(self, t: float, tone: Tone, text: str, kind: str = "") -> None:
        if kind and self.notes and self.notes[-1].kind == kind:
            self.notes[-1] = StatusMessage(t, tone, text, kind, self.notes[-1].count + 1)
            return
        self.note_count += 1
        self.notes.append(StatusMessage(t, tone, text, kind))


def describe_incident_end(event: events.IncidentEnded, twins: tuple[str, ...]) -> str:
    """Describe the end of an incident; the text of the event describes its beginning."""
    if event.kind == "outage" and twins:
        return f"{'the cloud' if twins[0] == CLOUD else twins[0]} is back"
    if event.kind == "partition":
        return "the network is whole again"
    if event.kind in ("slow_link", "cut_link") and len(twins) == 2:
        return f"the link {twins[0]} - {twins[1]} is back to normal"
    return f"over: {event.text}"


_STATE_EVENT_HANDLERS: dict[type[Event], Callable[[RunState, Any], None]] = {
    events.RunPlanned: RunState._on_run_planned,
    events.TwinReady: RunState._on_twin_ready,
    events.TrainingStarted: RunState._on_training_started,
    events.TrainingFinished: RunState._on_training_finished,
    events.RoleChanged: RunState._on_role_changed,
    events.MergeRejected: RunState._on_merge_rejected,
    events.TrainingRejected: RunState._on_training_rejected,
    events.PrivacySpent: RunState._on_privacy_spent,
    events.MessageSent: RunState._on_message_sent,
    events.MessageRefused: RunState._on_message_refused,
    events.UpdateRefused: RunState._on_update_refused,
    events.Merged: RunState._on_merged,
    events.PoolingChosen: RunState._on_pooling_chosen,
    events.PeersWeighted: RunState._on_peers_weighted,
    events.TotalsChecked: RunState._on_totals_checked,
    events.ScoresSummed: RunState._on_scores_summed,
    events.RecordsMerged: RunState._on_records_merged,
    events.SecureSumCompleted: RunState._on_secure_sum,
    events.SecureSumAborted: RunState._on_secure_sum,
    events.Scored: RunState._on_scored,
    events.RoundDone: RunState._on_round_done,
    events.CloudMerged: RunState._on_cloud_merged,
    events.CloudMissed: RunState._on_cloud_missed,
    events.IncidentBegan: RunState._on_incident_began,
    events.IncidentEnded: RunState._on_incident_ended,
    events.Crashed: RunState._on_crashed,
    events.Revived: RunState._on_restarted,
    events.TwinLost: RunState._on_twin_lost,
    events.TwinDone: RunState._on_twin_done,
    events.TwinReported: RunState._on_twin_reported,
    events.Notice: RunState._on_notice,
    events.StoppedEarly: RunState._on_stopped_early,
    events.DurationReached: RunState._on_duration_reached,
    events.RunFinished: RunState._on_run_finished,
    **dict.fromkeys(SCANNER_EVENT_TYPES, RunState._on_scanner_event),
}
