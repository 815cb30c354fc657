"""Convert other sites' statuses into events for this site's live display and report."""

import math
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace

from p2pftl.core import events
from p2pftl.core.metrics import MetricSet
from p2pftl.hospital.membership.cards import format_new_card_notice
from p2pftl.hospital.network.status import Scores, TwinStatus
from p2pftl.hospital.node.node import Node
from p2pftl.topology.graph import CLOUD

OUTAGE = "outage"
MIRROR_SECONDS = 0.5
MAX_SCORE = 1e6
RAN_TWICE = "two nodes ran with the same keys, and one was told to stop; its operator must know why"


class RemoteEventFeed:
    """Records an event for each change at other sites, without repeating it after a restart.

    Args:
        planned: first event of the run. Remote scores are accepted only for the metrics and classes
            that it lists.
        earlier: events of earlier starts
    """

    def __init__(
        self, node: Node, planned: events.RunPlanned, earlier: Iterable[events.Event]
    ) -> None:
        self.node = node
        self._metrics = list(MetricSet.from_list(planned.metrics))
        self._mirrored_at: dict[str, float] = {}
        self._classes = len(planned.classes)
        self._reported: dict[str, events.TwinReported] = {}
        self._scored: dict[str, int] = {}
        self._done: set[str] = set()
        self._absent: set[str] = set()
        self._reported_absent: set[str] = set()  # since their sites were last present
        self._told: set[str] = set()
        self._doubled: set[str] = set()
        self._members = set(node.members.cards)
        self._since = node.clock()
        self._failing_since: dict[str, float] = {}
        for event in earlier:
            self._remember(event)

    def record_status_changes(self) -> None:
        """Record an event for each status or membership change since the last call."""
        node = self.node
        for event in self._list_changes(node.clock()):
            self._remember(event)
            node.record(event)

    def _remember(self, event: events.Event) -> None:
        match event:
            case events.TwinReported():
                self._reported[event.twin] = replace(event, t=0.0)
            case events.Scored():
                self._scored[event.twin] = event.round
            case events.TwinDone():
                self._done.add(event.twin)
            case events.IncidentBegan():
                self._absent.add(event.twin)
            case events.IncidentEnded():
                self._absent.discard(event.twin)

    def _list_changes(self, t: float) -> Iterator[events.Event]:
        node = self.node
        yield from self._list_member_changes(t)
        for name in node.outline.receivers:
            card = node.members.find_hosting_site(name)
            status = node.board.get_twin_status(name)
            if card is None:
                last = self._reported.get(name) or events.TwinReported(
                    t=t, twin=name, site="", state=""
                )
                yield from self._report(replace(last, t=t, site="", state="vacant"))
                continue
            if name not in node.drivers:
                yield from self._check_presence(t, name, card.site, status)
            if status is None:
                unheard = events.TwinReported(t=t, twin=name, site=card.site, state="not heard")
                yield from self._report(unheard)
            elif self._is_due(name, status):
                yield from self._mirror_twin(t, name, card.site, status)
        yield from self._list_link_problems(t)

    def _is_due(self, name: str, status: TwinStatus) -> bool:
        """Return whether a twin's status should be recorded now.

        Remote statuses are rate-limited, so that no member can fill this site's disk.
        """
        now = time.monotonic()
        has_finished = status.state == "done" and name not in (*self._done, CLOUD)
        is_urgent = name in self.node.drivers or has_finished
        if not is_urgent and now < self._mirrored_at.get(name, -math.inf) + MIRROR_SECONDS:
            return False
        self._mirrored_at[name] = now
        return True

    def _list_member_changes(self, t: float) -> Iterator[events.Event]:
        members = self.node.members
        for site in sorted(self._members ^ members.cards.keys()):
            if site in members.cards:
                yield events.Notice(t=t, text=f"{site} is a member now", tone="good")
            elif site not in members.pending:
                yield events.Notice(t=t, text=f"the organiser has removed {site}")
        self._members = set(members.cards)
        for site in filter(
            self.node.board.has_duplicate_node, sorted(self._members - self._doubled)
        ):
            self._doubled.add(site)
            yield events.Notice(t=t, text=f"{site}: {RAN_TWICE}", tone="bad")
        for site, card in members.pending.items():
            if card.fingerprint not in self._told:
                self._told.add(card.fingerprint)
                yield events.Notice(t=t, text=format_new_card_notice(site))

    def _check_presence(
        self, t: float, name: str, site: str, status: TwinStatus | None
    ) -> Iterator[events.Event]:
        """Yield an event when a remote twin's outage begins or ends."""
        board = self.node.board
        if board.is_online(site):
            self._reported_absent.discard(name)
        if board.is_online(site) or (status and status.state == "done"):
            if name in self._absent:
                text = f"{name} is back" if board.is_online(site) else f"{name} has finished"
                yield events.IncidentEnded(t=t, twin=name, kind=OUTAGE, text=text)
        elif self.node.client.is_cut_off:  # the fault may be local, and the node reports that
            return
        elif name not in self._absent and status and t - self._since > board.absent_after:
            if name in self._reported_absent:  # so that a flapping state cannot fill the log
                return
            self._reported_absent.add(name)
            text = f"{name} at {site} is absent: {explain_absence(self.node, site)}"
            yield events.IncidentBegan(t=t, twin=name, kind=OUTAGE, text=text)

    def _mirror_twin(
        self, t: float, name: str, site: str, status: TwinStatus
    ) -> Iterator[events.Event]:
        """Yield events for the new scores and progress in a twin's status."""
        rounds = self.node.outline.max_rounds
        last = self._reported.get(name)
        is_own = name in self.node.drivers
        completed = min(status.round, rounds)
        partners = tuple(sorted(self.node.outline.receivers.keys() & {*status.partners}))
        if not is_own and name != CLOUD:
            for scores in status.scores:
                if self._scored.get(name, -1) < scores.round < rounds:
                    metrics = self._select_metrics(scores)
                    yield events.Scored(
                        t=t, twin=name, round=scores.round, split="test", metrics=metrics
                    )
        yield from self._report(
            events.TwinReported(
                t=t, twin=name, site=site, state=status.state, round=completed, train=status.train,
                test=status.scores[-1].images if status.scores else 0,
                bytes_sent=status.bytes_sent, partners=partners,
            )
        )  # fmt: skip
        if is_own or name == CLOUD:
            return
        if completed > (last.round if last else 0):
            sent = status.bytes_sent - (last.bytes_sent if last else 0)
            heard = len(partners)
            yield events.RoundDone(
                t=t, twin=name, round=completed - 1, bytes_sent=sent, heard=heard
            )
        if status.state == "done" and name not in self._done:
            yield events.TwinDone(t=t, twin=name, rounds=completed, model=status.model)

    def _report(self, event: events.TwinReported) -> Iterator[events.Event]:
        if replace(event, t=0.0) != self._reported.get(event.twin):
            yield event

    def _select_metrics(self, scores: Scores) -> dict[str, object]:
        """Return the expected metrics from a remote evaluation, with None for invalid values."""
        metrics: dict[str, object] = {}
        for metric in self._metrics:
            value = scores.metrics.get(metric.key)
            low = 0.0 if metric.is_share else -MAX_SCORE
            high = 1.0 if metric.is_share else MAX_SCORE
            metrics[metric.key] = value if value is not None and low <= value <= high else None
        if {len(scores.confusion), *map(len, scores.confusion)} == {self._classes}:
            metrics["confusion"] = scores.confusion
        return metrics

    def _list_link_problems(self, t: float) -> Iterator[events.Event]:
        """Yield a notice for each persistent link failure not already reported as an outage."""
        node = self.node
        problems = {} if node.client.is_cut_off else node.client.problems
        failing = {site: text for site, text in problems.items() if text}
        self._told -= self._failing_since.keys() - failing.keys()
        self._failing_since = {site: self._failing_since.get(site, t) for site in failing}
        for site, since in self._failing_since.items():
            card = node.members.cards.get(site)
            status = node.board.get_status(site)
            if site in self._told or t - since <= 2 * node.board.absent_after or card is None:
                continue
            self._told.add(site)
            if self._absent.isdisjoint(card.seats) and not (status and status.leaving):
                yield events.Notice(t=t, text=f"cannot reach {site}: {failing[site]}")


def explain_absence(node: Node, site: str) -> str:
    """Return the most likely reason why a node receives no status from a site."""
    problems = node.client.problems
    cards = node.members.cards
    if problems.get(site):
        return problems[site]
    if problems and all(problems.values()):
        return f"this site cannot reach {', '.join(sorted(problems))}"
    down = [name for name in cards[site].via if problems.get(name)]
    return f"its relay {down[0]} cannot be reached" if down else "no status from it"
