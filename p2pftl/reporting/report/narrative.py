"""Describe a run in sentences: setup, results, incidents and their consequences."""

from collections.abc import Iterator, Sequence

from p2pftl.core.events.facts import CloudInfo, SourceTaskInfo
from p2pftl.core.utils.terminal_text import pluralize
from p2pftl.learning.tasks.interfaces import join_names
from p2pftl.reporting.report.headline_text import (
    Interval,
    format_estimate,
    format_value,
)
from p2pftl.reporting.results.formatting import (
    format_bytes,
    format_count,
    format_metric,
    format_repeat_count,
    format_seconds,
    format_sentence,
)
from p2pftl.reporting.results.history import IncidentSpan, RunHistory
from p2pftl.reporting.results.run_state import CLOUD, RunState
from p2pftl.reporting.results.sites import describe_pooled_twins
from p2pftl.reporting.results.summary import SummaryDict, read_metrics


def describe_setup(history: RunHistory) -> str:
    """Describe the twins, the model, the data and the exchange."""
    state = history.last_state
    if state.plan is None:
        return "The plan of this run was not recorded."
    facts = state.facts
    count = len(history.list_active_twins())
    model = state.facts.model
    kind = _DATA_PHRASES.get(facts.data.get("use", ""), "images")
    if state.plan.synthetic:
        kind = f"synthetic {kind}"
    size = f"{model['parameters']:,} parameters" if "parameters" in model else ""
    details = ", ".join(filter(None, (model.get("backbone"), size)))
    network = f"a network ({details})" if details else "a network"
    if any(twin.network for twin in facts.twins.values()):
        network = "unlike networks"
    verb = "fitted the last layer of" if state.records.last else "trained"
    first = (
        f"{format_count(count, 'twin')} of CT scanners {verb} {network} on {kind} {state.plan.goal}"
    ).rstrip()
    if count == 1 and not facts.cloud:
        return f"{first}, on its own for {format_count(state.rounds, 'round')}."
    return f"{first}. Each twin kept its images to itself. {_describe_exchange(state)}"


def describe_source_task(facts: SourceTaskInfo) -> str:
    """Describe the source task and which parts of its model the twins started from."""
    kind = "synthetic images" if facts["synthetic"] else "images"
    part = "body and head of" if facts["head"] else "the body of"
    model = (
        "the mean of the models" if facts["model"] == "mean" else f"the model of {facts['model']}"
    )
    first = (
        f"All twins started from {part} {model} of {facts['name']}, a source task that was run"
        " before"
    )
    setting = (
        f"{format_count(facts['twins'], 'twin')}, {facts['images']} {kind} of"
        f" {join_names(facts['classes'])}, {format_count(facts['rounds'], 'round')}"
    )
    value = facts.get("value")
    end = (
        f". Its final test {facts['metric']} was {format_metric(value)}"
        if value is not None
        else ""
    )
    return f"{first}: {setting}{end}."


def list_classifier_rates(
    classifier: SummaryDict, shown_accuracy: Interval = None
) -> Iterator[str]:
    """Yield a classifier's test accuracy, sensitivity and specificity as lines for the terminal.

    Args:
        shown_accuracy: the accuracy that the headline shows, which is not repeated
    """
    scores = classifier["by_image"]
    cases = format_count(scores["images"], f"test {classifier.get('unit', 'image')}")
    thresholds = {entry["value"] for entry in classifier.get("thresholds", {}).values()}
    if len(thresholds) > 1:
        cases += ", at each twin's threshold"
    elif thresholds - {0.5}:
        cases += f", at threshold {thresholds.pop():.2f}"
    accuracy = format_estimate(scores["accuracy"])
    if shown_accuracy and accuracy == format_estimate(shown_accuracy):
        yield f"measured on {cases}"
    else:
        yield f"accuracy {accuracy} on {cases}"
    positive = classifier["positive_class"]
    scope = ", mean over classes" if positive is None else f" for {positive}"
    yield f"sensitivity {format_estimate(scores['sensitivity'])}{scope}"
    yield f"specificity {format_estimate(scores['specificity'])}"


def describe_detections(detector: SummaryDict) -> str:
    """Describe a detector's hits and false positives at its decision threshold."""
    scores = detector.get("by_scan") or detector["all"]
    unit = "scan" if "by_scan" in detector else "image"
    tested = format_count(scores[f"{unit}s"], f"test {unit}")
    hits = round(scores["found"][0] * scores["findings"]) if scores["found"] else 0
    return (
        f"in {tested}, {hits:,} of"
        f" {format_count(scores['findings'], 'finding')} were detected, with"
        f" {scores['false_positives'][0]:.2f} false positives per {unit}"
    )


def describe_site_scores(document: SummaryDict) -> list[str]:
    """Describe the federation's pooled test score, and name this site's untested twins."""
    lead = read_metrics(document).leading
    sites = document["sites"]
    unit = document.get("evaluation", {}).get("unit", "image")
    lines = [
        f"{name} has no test {lead.title}"
        for name in document["twins"]
        if (sites["twins"][name]["test"] or {}).get(lead.key) is None
    ]
    total = sites["total"]
    # The total is only worth a line if it includes twins of other sites.
    if total and not {*total["twins"]} <= {*document["twins"]}:
        how = f"mean weighted by {pluralize(unit)}" if lead.key in total["weighted"] else "summed"
        lines.append(
            f"whole federation: test {lead.title} of {describe_pooled_twins(total)}:"
            f" {format_metric(total['test'][lead.key])} on"
            f" {format_count(total['test_images'], unit)} ({how}; each model at its own site)"
        )
    return lines if document["twins"] else ["this site has no twin", *lines]


def describe_cloud_result(document: SummaryDict, spans: Sequence[IncidentSpan]) -> str:
    """Describe the cloud's test score and failures, or return "" if the run has no cloud."""
    cloud = document.get("cloud")
    lead = read_metrics(document).leading
    if not cloud:
        return ""
    if "sites" in document:  # a site sees only the merges and missed replies that happen there
        sentences = []
        if cloud["merges"]:
            sentences.append(f"The cloud here merged {format_repeat_count(cloud['merges'])}.")
        if cloud["missed"]:
            missed = format_repeat_count(cloud["missed"])
            sentences.append(f"Twins here continued without the cloud's reply {missed}.")
        return " ".join(sentences)
    merges = f"merged {format_repeat_count(cloud['merges'])}" if cloud["merges"] else "never merged"
    # Find the failures from which the cloud never recovered.
    failures = [
        span.start
        for span in spans
        if span.kind in ("outage", "crash") and CLOUD in span.twins and span.end is None
    ]
    words = []
    if failures:
        words.append(
            f"The cloud failed at {format_seconds(min(failures))} of"
            f" {format_seconds(document['virtual_seconds'])} and did not come back; it had"
            f" {merges}."
        )
    elif cloud["missed"]:
        words.append(
            f"The cloud {merges}; twins continued without its reply"
            f" {format_repeat_count(cloud['missed'])}."
        )
    if (score := (cloud.get("test") or {}).get(lead.key)) is not None:
        model = "Its last model" if failures else "The cloud's own model"
        words.append(f"{model} reaches {format_value(score, lead)} ({lead.title}).")
    return " ".join(words)


def describe_incident(history: RunHistory, span: IncidentSpan, *, is_brief: bool = False) -> str:
    """Describe an incident, its consequences and, unless `is_brief`, how its twins ended."""
    until = span.end if span.end is not None else history.end_time
    start = format_sentence(span.text)
    if history.last_state.site:  # a site cannot see what other sites did meanwhile
        return f"{start} It {'had not come back' if span.end is None else 'came back'}."
    if span.kind == "outage" and CLOUD in span.twins:
        return f"{start} {_describe_cloud_outage(history, span.start, until)}"
    if span.kind == "crash" and not is_brief:
        return f"{start} {_describe_restart(history, span)}"
    results = [] if is_brief else [_describe_twin_result(history, name) for name in span.twins[:3]]
    if span.kind == "outage":
        return " ".join([start, _describe_twin_outage(history, span, until), *results])
    if span.kind == "join":
        return " ".join([start, *results])
    if span.kind == "partition":
        return f"{start} {_describe_partition(history, span, until)}"
    return start


def describe_traffic(history: RunHistory) -> str:
    """Describe how many messages were sent, lost and refused."""
    run_state = history.last_state
    sent = run_state.messages_sent
    lost = run_state.messages_lost
    refused = run_state.messages_refused
    if not sent:
        return "This site sent no message." if run_state.site else "No message was sent."
    words = f"{format_count(sent, 'message')} ({format_bytes(run_state.bytes)})"
    words += " was sent" if sent == 1 else " were sent"
    if run_state.is_live:
        if run_state.site:
            words += " by this site"
        return (
            f"{words}, of which {run_state.messages_queued:,} went to a partner that was absent"
            " or done; such messages are queued. Of those received:"
            f" {run_state.describe_refused_messages()}."
        )
    if lost:
        verb = "was" if lost == 1 else "were"
        words += f"; {lost:,} ({100 * lost / sent:.1f} %) {verb} lost"
    else:
        words += "; none was lost"
    words += f" and {run_state.describe_refused_messages()}." if refused else "."
    if lost or refused:
        words += " The receivers continued with the messages that they had."
    return words


def format_incident_time(span: IncidentSpan) -> str:
    """Format an incident's start and end, or return "" if its text already has the start."""
    if f"{span.start:.10g} s" in span.text:
        return ""
    return format_seconds(span.start) + (
        f" to {format_seconds(span.end)}" if span.end is not None and span.end > span.start else ""
    )


def _describe_exchange(state: RunState) -> str:
    facts = state.facts
    rounds = format_count(state.rounds, "round")
    if not facts.exchange:
        return f"Nothing was exchanged: every twin trained only locally for {rounds}."
    if facts.cloud and facts.policies.get("partners") == "none":
        words = f"They trained for {rounds}, and learnt from each other only through"
        return f"{words} {_describe_cloud(state, facts.cloud)}"
    topology = str(facts.topology.get("kind") or "given").replace("_", " ")
    partners = _PARTNER_PHRASES.get(
        str(facts.policies.get("partners")), "partners among the neighbours"
    )
    exchange = str(facts.policies.get("exchange"))
    how = _EXCHANGE_PHRASES.get(exchange, f"training and merging with {partners}")
    if exchange == "records" and facts.secure_aggregation:
        how = "adding up the twins' class statistics in a secure sum"
    if "public_images" in facts.model:
        how = f"training and exchanging predictions on public images with {partners}"
    article = "an" if topology[:1] in "aeiou" else "a"
    server = "" if facts.cloud else ", without a server,"
    words = (
        f"They learnt from each other{server} over {article} {topology} topology: {rounds} of {how}"
    )
    if not facts.cloud:
        return words + "."
    return f"{words}, and {_describe_cloud(state, facts.cloud)}"


def _describe_cloud(state: RunState, cloud: CloudInfo) -> str:
    if "buffer" in cloud:
        uploads = format_count(cloud["buffer"], "upload")
        return f"an asynchronous cloud ({cloud['use']}) that updates its model after {uploads}."
    every = cloud.get("every") or 1
    period = f"{every} rounds" if every > 1 else "round"
    twins = f"a sample of {cloud['sampled']}" if "sampled" in cloud else "all"
    words = f"a cloud ({cloud.get('use')}) that averages {twins} of them every {period}."
    return words + _describe_cloud_groups(state.cloud_groups)


def _describe_cloud_groups(groups: Sequence[Sequence[str]]) -> str:
    """Describe how a clustering cloud grouped the twins, or return "" without groups."""
    if not groups:
        return ""
    if len(groups) == 1:
        return " It never split the twins: all ended with one model, as with plain averaging."
    return (
        f" It ended with {len(groups)} models: {'; '.join(', '.join(group) for group in groups)}."
    )


def _describe_cloud_outage(history: RunHistory, start: float, until: float) -> str:
    cloud = history.last_state.facts.cloud
    wait = cloud.get("wait", 0.0) if cloud else 0.0
    missed = [name for t, name in history.cloud_misses if start <= t <= until + wait]
    next_merge = next((t for t in history.round_ends.get(CLOUD, []) if t >= until), None)
    if missed:
        words = (
            f"{format_count(len(set(missed)), 'twin')} continued without its reply,"
            f" {format_repeat_count(len(missed))} in all."
        )
    else:
        words = "No twin had to go on without it."
    if next_merge is not None:
        words += f" It merged again at {format_seconds(next_merge)}."
    return words


def _describe_twin_outage(history: RunHistory, span: IncidentSpan, until: float) -> str:
    """Describe how often the neighbours merged without the twins that were switched off."""
    facts = history.last_state.facts
    absent = set(span.twins)
    neighbours = {peer for name in absent for peer in facts.get_twin(name).neighbours}
    receivers = (neighbours or set(history.last_state.rows)) - absent
    count = sum(
        1
        for t, name, senders in history.merges
        if span.start <= t <= until and name in receivers and not absent & senders
    )
    if count:
        return f"Its neighbours merged {format_repeat_count(count)} without it."
    return "No neighbour had to merge without it."


def _describe_partition(history: RunHistory, span: IncidentSpan, until: float) -> str:
    count = sum(1 for t, _, _ in history.merges if span.start <= t <= until)
    return f"Each part of the network continued separately, with {format_count(count, 'merge')}."


def _describe_restart(history: RunHistory, span: IncidentSpan) -> str:
    words = []
    for name in span.twins:
        restart = next(
            (event for event in history.revivals if event.twin == name and event.t >= span.start),
            None,
        )
        loss = next((event for event in history.lost_twins if event.twin == name), None)
        if restart is not None:
            words.append(
                f"{name} came back {format_seconds(restart.t - span.start)} later from its last"
                f" checkpoint, which was saved after {format_count(restart.round, 'round')}."
            )
            words.append(_describe_twin_result(history, name))
        elif loss is not None:
            words.append(f"{name} did not come back: {loss.reason}.")
    return " ".join(words)


def _describe_twin_result(history: RunHistory, name: str) -> str:
    row = history.last_state.rows.get(name)
    if row is None:
        return ""
    return f"{name} finished {row.round} of {format_count(history.last_state.rounds, 'round')}."


_DATA_PHRASES = {
    "synthetic_ct": "CT of the thorax",
    "synthetic_boxes": "CT of the thorax",
    "dicom": "CT series in DICOM",
    "medmnist": "images of MedMNIST",
}
_EXCHANGE_PHRASES = {
    "records": "passing on each twin's class statistics",
    "tree": "training, and averaging all models along a spanning tree",
}
_PARTNER_PHRASES = {
    "all": "all neighbours",
    "random": "neighbours chosen at random in each round",
    "fastest": "the neighbours with the lowest latency",
    "evidence": "the neighbours whose models do well on their own images",
    "none": "nobody",
}
