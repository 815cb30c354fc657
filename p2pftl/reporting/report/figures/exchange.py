"""Build figures of a run's communication: topology, traffic, merge weights and timeline."""

import math
from collections.abc import Iterator

import numpy as np

from p2pftl.gossip_lda.heads import ALL_PEERS
from p2pftl.reporting.report.figures.figure import Charts
from p2pftl.reporting.report.figures.pairs import MatrixChart, NetworkChart
from p2pftl.reporting.report.figures.rows import MAX_ROWS, BarChart, TimelineChart, TimelineSpan
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.history import RunHistory
from p2pftl.reporting.results.run_state import CLOUD
from p2pftl.scanner.simulator.faults import FAULT_KINDS, INSTANT_FAULTS

MAX_SENDERS = MAX_TIMELINE_ROWS = MAX_NUMBERED_INCIDENTS = 40
_LASTING = {"slow_link", "cut_link", "partition", "slow_scanner", *FAULT_KINDS} - {*INSTANT_FAULTS}
_INCIDENT_KINDS = {
    **dict.fromkeys(_LASTING, "other incident"),
    "outage": "switched off",
    "crash": "process dead",
}


def list_exchange_charts(run: RunRecord) -> Charts:
    """Yield charts of the topology, the bytes sent and the merge and peer weights."""
    history = run.history
    state = run.state
    if state.rows:
        yield "topology", "Network of twins", _build_network_chart(run)
    if not run.is_live and (bars := _list_senders(history)):
        label = "MB sent, header included"
        if len(history.traffic) > MAX_SENDERS:
            label += f"\n(the {len(bars)} who sent most, of {len(history.traffic):,})"
        yield "traffic", "Bytes sent", BarChart(bars, ("delivered", "lost"), label, 1e6)
    yield from _list_peer_weight_chart(run)
    if len(state.rows) > MAX_ROWS:
        return
    senders = list(state.rows)
    if state.cloud:
        senders.append(CLOUD)
    twins = [r.name for r in state.local_twin_statuses]
    if history.influence:
        weights = [[history.influence.get((a, b), 0.0) for b in senders] for a in twins]
        labels = ("receiver", "sender", "weight over all merges")
        chart = MatrixChart(weights, twins, senders, labels, "weights")
        yield "merge_weights", "Weights in merges", chart


def _list_peer_weight_chart(run: RunRecord) -> Charts:
    """Yield the heat map of the weights that twins gave to single peers, if there are any."""
    given = {name: event.weights for name, event in run.state.records.peer_weights.items()}
    twins = [name for name in run.state.rows if name in given]
    peers = {peer for weights in given.values() for peer in weights} - {ALL_PEERS}
    if not peers:
        return
    columns = [*twins, *sorted(peers - {*twins})]
    title = "Peer weights"
    if len(columns) > MAX_ROWS:
        title += f" among the first {MAX_ROWS} of {len(columns):,} twins"
    twins = twins[:MAX_ROWS]
    columns = columns[:MAX_ROWS]
    cells = [
        [1.0 if peer == name else given[name].get(peer, 0.0) for peer in columns] for name in twins
    ]
    labels = ("site that learns", "site that it learns from", "weight")
    yield "peer_weights", title, MatrixChart(cells, twins, columns, labels, "fractions")


def list_timeline(run: RunRecord) -> Charts:
    """Yield the timeline chart of training, rounds and incidents, unless it is empty."""
    spans = run.incident_spans
    total = len(run.state.rows)
    periods = [period for name in _select_rows(run) for period in _list_periods(run, name)]
    label = f"{run.state.time_axis_label}, s"
    if total > MAX_TIMELINE_ROWS:
        label += f" (the {MAX_TIMELINE_ROWS} most eventful of {total:,} twins)"
    numbers = [(span.start, span.number) for span in spans if len(spans) <= MAX_NUMBERED_INCIDENTS]
    if periods:
        yield "timeline", "Training, rounds and incidents", TimelineChart(periods, label, numbers)


def _build_network_chart(run: RunRecord) -> NetworkChart:
    """Build the chart of the twins and their links, coloured by the result at each site."""
    state = run.state
    places = place_participants(run)
    edges = {(min(a, b), max(a, b)): 0 for a, b, *_ in run.facts.edges}
    scores: dict[str, float | None] = dict.fromkeys(state.rows)
    if run.site:  # a site knows only its own traffic and results
        return NetworkChart(places, edges, scores, "", unused_label="planned link")
    if run.headline.scope == "own" and run.benefit:
        sites = run.benefit["sites"]
        scores |= {name: site["used"][0] for name, site in sites.items() if site["used"]}
        label = f"{run.headline.metric.title.removesuffix(' within sites')} at the twin's site"
    else:
        key = (
            run.headline.metric.key
            if run.headline.metric.key in run.metrics
            else run.metrics.leading.key
        )
        scores = {
            name: row.metrics.get(state.split, {}).get(key) for name, row in state.rows.items()
        }
        label = state.format_score_title(state.split, key)
    return NetworkChart(
        places, edges | dict(run.history.edge_bytes), scores, label, state.attackers
    )


def place_participants(run: RunRecord) -> dict[str, tuple[float, float]]:
    """Return the position of each participant in the topology chart.

    Twins take their planned positions if all have one, and form a circle otherwise. The cloud is
    placed above the top left corner.
    """
    names = list(run.state.rows)
    planned = run.facts.positions
    angles = np.linspace(0, 2 * math.pi, len(names), endpoint=False)
    points = np.c_[np.sin(angles), -np.cos(angles)]
    if planned.keys() >= set(names):
        points = np.array([planned[name] for name in names], float)
    points = (points - points.min(0)) / np.maximum(np.ptp(points, axis=0), 1e-9)
    places = {name: (x, y) for name, (x, y) in zip(names, points.tolist(), strict=True)}
    return places | ({CLOUD: (-0.03, -0.24)} if run.state.cloud else {})


def _list_senders(history: RunHistory) -> dict[str, tuple[float, float]]:
    """Return the (delivered, lost) bytes of the participants that sent the most bytes."""
    traffic = {name: one for name, one in history.traffic.items() if one.sent}
    most = {*sorted(traffic, key=lambda name: (-traffic[name].bytes, name))[:MAX_SENDERS]}
    return {
        name: (traffic[name].bytes - traffic[name].bytes_lost, traffic[name].bytes_lost)
        for name in [*history.last_state.rows, CLOUD]
        if name in most
    }


def _select_rows(run: RunRecord) -> list[str]:
    """Select the participants to show in the timeline.

    If there are too many twins, prefer twins with incidents, then twins with the worst scores.
    """
    names = run.history.list_active_twins()
    state = run.state
    affected = {name for span in run.incident_spans for name in span.twins}
    affected |= run.history.absent_times.keys() | {one.twin for one in run.quarantines}

    def rank_participant(name: str) -> tuple[bool, float]:
        score = state.rows[name].last_score(state.split)
        quality = math.inf if score is None else state.headline_metric.improvement(0.0, score)
        return name not in affected, quality

    chosen = {*sorted(names, key=rank_participant)[:MAX_TIMELINE_ROWS]}
    selected = [name for name in names if name in chosen]
    if state.cloud:
        selected.append(CLOUD)
    return selected


def _list_periods(run: RunRecord, name: str) -> Iterator[TimelineSpan]:
    """Yield the bars and markers of one participant's timeline row."""
    history = run.history
    trainings = run.history.training_times.get(name, [])
    spans = [span for span in run.incident_spans if name in span.twins]
    start = trainings[0][0] if trainings else history.join_times.get(name, 0.0)
    end = history.end_times.get(name, history.end_time)
    end = min([end, *(span.start for span in spans if span.kind == "leave")])
    yield TimelineSpan(name, "present", start, end)
    for began, ended in history.absent_times.get(name, ()):
        yield TimelineSpan(name, "absent", began, ended)
    # Going offline cuts local training short.
    stops = [span.start for span in spans if span.kind in ("outage", "crash", "leave")]
    for began, planned_end in trainings:
        ended = min([planned_end, *(stop for stop in stops if began <= stop < planned_end)])
        if ended > began:
            yield TimelineSpan(name, "local training", began, min(ended, history.end_time))
    for t in history.round_ends.get(name, ()):
        yield TimelineSpan(name, "end of a round", t, t)
    for span in spans:
        kind = "absent" if run.is_live else _INCIDENT_KINDS.get(span.kind, "one-time incident")
        open_end = span.start if span.kind in ("join", "leave") else history.end_time
        until = open_end if span.end is None else span.end
        yield TimelineSpan(name, kind, span.start, until, f"{span.number}: {span.text}")
    for one in (one for one in run.quarantines if one.twin == name):
        until = history.end_time if one.end is None else one.end
        if until > 0:
            yield TimelineSpan(name, "quarantined", max(one.start, 0.0), until, one.reason)
        if one.service is not None and one.service >= 0:
            yield TimelineSpan(name, "service", one.service, one.service)
    if name in run.state.rows and run.state.rows[name].lost:
        yield TimelineSpan(name, "lost", end, end)
