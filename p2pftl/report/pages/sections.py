"""Render the main sections of the report; each `render_...` function returns HTML."""

from __future__ import annotations

import base64
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pftl.metrics import Metric
from p2pftl.report import narrative
from p2pftl.report.charts import run_diagrams
from p2pftl.report.charts import svg as charts
from p2pftl.report.charts.svg import Plot, extract_twin_curves
from p2pftl.report.glossary import render_terms
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.results.formatting import (
    NO_VALUE,
    format_bytes,
    format_count,
    format_difference,
    format_metric,
    format_scanner,
    format_seconds,
    format_sentence,
    format_setting,
    format_test_sets,
    format_twin_data,
    format_wall_time,
)
from p2pftl.results.history import (
    Curves,
    aggregate_by_round,
    aggregate_by_time,
)
from p2pftl.results.run_record import RunRecord
from p2pftl.results.run_state import CLOUD
from p2pftl.results.summary import SummaryDict
from p2pftl.tasks.interfaces import join_names
from p2pftl.terminal_text import rename_patients

MAX_SLICES, MAX_SLICE_BYTES = 24, 900_000
MAX_LISTED_TWINS = 100
MAX_NOTICES = 40
# facts on the data that are told elsewhere, or are lists with an entry for each test image
UNLISTED_DATA_FACTS = ("classes", "group", "tests", "test_labels", "test_patients", "test_sites")


def render_run_headline(report: RunRecord, privacy: str) -> str:
    """Render the title, a summary in words, the key figures and each twin's gain from exchange.

    Args:
        privacy: paragraphs on what secure aggregation and DP-SGD promise, as HTML
    """
    document, history = report.summary, report.history
    badge = make_tag("span", "synthetic data", class_="badge") if report.synthetic else ""
    over = "p2pftl report"
    if report.site:
        over += f" · live federation {history.last_state.fingerprint}"
    elif report.is_live:
        over += " · rehearsal of live mode, with all twins on one machine"
    top = make_tag("p", escape_text(over), class_="over") + make_tag(
        "h1", escape_text(report.title), " ", badge
    )
    lead = make_tag("p", escape_text(narrative.describe_setup(history)), class_="lead") + make_tag(
        "p", escape_text(narrative.describe_outcome(document)), class_="lead"
    )
    suspects = history.last_state.suspicion.suspects | history.last_state.records.suspects
    if attacks := narrative.describe_attacks(report.raw_facts, suspects):
        lead += make_tag("p", escape_text(attacks), class_="lead")
    if tolerated := history.last_state.robustness.get("tolerates"):
        text = f"Merging: {'; '.join(tolerated)}. That bounds their harm, and does not remove it."
        lead += make_tag("p", escape_text(text), class_="note")
    for warning in history.last_state.list_warnings():
        lead += make_tag("p", escape_text(f"{warning}."), class_="warning")
    lead += privacy
    if cloud := narrative.describe_cloud_result(document, report.incident_spans):
        lead += make_tag("p", escape_text(cloud), class_="lead")
    early_stop = history.last_state.describe_early_stop()
    if early_stop:
        lead += make_tag("p", escape_text(format_sentence(early_stop)), class_="lead")
    if tests := format_test_sets(report.raw_facts.get("data", {})):
        lead += make_tag("p", escape_text(f"Tests: {tests}."), class_="note")
    end = narrative.describe_run_status(document)
    lead += make_tag("p", escape_text(end), class_="warning") if end else ""
    lead += _render_source_link(report)
    note = narrative.describe_caveats(document)
    lead += make_tag("p", escape_text(note), class_="note") if note else ""
    figures = make_tag(
        "dl", *_render_key_figures(report, document.get("local_baseline")), class_="figures"
    )
    if report.local_baseline and 0 < len(document["twins"]) <= charts.MAX_TWIN_CURVES:
        metric, scores = report.metrics.leading, list_final_scores(report)
        hint = render_legend(("ring", "local-only baseline"), ("dot", "with exchange"))
        figures = make_tag(
            "div",
            figures,
            make_tag("figure", charts.draw_dumbbell_chart(scores, metric), hint),
            class_="beside",
        )
    words = ["twin", "study", "round", "topology", "message", history.last_state.clock_name]
    optional = ("synthetic CT", "ggo", "cloud", "attacker", "95 % interval")
    words += [word for word in optional if re.search(rf"\b{word}s?\b", lead)]
    words += ["local-only baseline", "margin"] if document.get("local_baseline") else []
    terms = render_terms(*words, metrics=report.metrics.headline)
    return make_tag("header", top, lead) + figures + terms


def list_final_scores(report: RunRecord) -> list[tuple[str, float | None, float | None]]:
    """Return (twin, local-only baseline, with exchange) of the leading metric on the test set."""
    return [
        (name, _get_baseline_score(report, name), twin["test"].get(report.metrics.leading.key))
        for name, twin in report.summary["twins"].items()
    ]


def render_data_notes(report: RunRecord) -> str:
    """Render what the reader of the data left out, changed or guessed."""
    texts = report.summary.get("data_notes", ())
    if report.site:  # "ct-01: E328 text"
        texts = [re.sub(r"^(\S+:) (\S+)", r"\2 \1", text) for text in texts]
    notes = [note.partition(" ") for note in texts]
    items = [
        make_tag("li", escape_text(text), " ", make_tag("span", escape_text(code), class_="hint"))
        for code, _, text in notes
    ]
    heading = make_tag("h2", "Notes on the data")
    return make_tag("section", heading, make_tag("ul", *items)) if items else ""


def render_learning_curves(report: RunRecord) -> str:
    """Render the curves of test score, validation score and training loss, by time and by round."""
    history, local_baseline = report.history, report.local_baseline
    if report.site and not report.summary["twins"]:
        return ""
    figures = []
    for split in ("test", "validation"):
        title = f"{split.capitalize()} {report.metrics.leading.title}"
        baseline_scores = local_baseline.scores[split] if local_baseline else {}
        figures += _draw_curve_pair(report, title, history.scores[split], baseline_scores)
    baseline_losses = local_baseline.losses if local_baseline else {}
    figures += _draw_curve_pair(report, "Training loss", history.losses, baseline_losses)
    heading = make_tag("h2", "Learning")
    if not figures:
        return make_tag(
            "section", heading, make_tag("p", "Too few rounds were done to draw a curve.")
        )
    keys = [
        ("mean", "mean of the twins" + " here" * bool(report.site)),
        ("band", "lowest to highest"),
    ]
    if len(history.last_state.rows) <= charts.MAX_TWIN_CURVES:
        keys.append(("thin", "each twin"))
    if local_baseline:
        keys.append(("other", "local-only baseline"))
    text = (
        "Each twin is scored with its own model. Numbers on top of the time axis are the incidents"
        " of the timeline below."
    )
    return make_tag(
        "section",
        heading,
        make_tag("p", text, class_="hint"),
        render_legend(*keys),
        make_tag("div", *figures, class_="grid2"),
        render_terms("validation", "training loss"),
    )


def render_topology_section(report: RunRecord) -> str:
    """Render the topology with its traffic, its key figures and the weights given in merges."""
    facts = report.raw_facts.get("topology", {})
    kind = str(facts.get("kind", NO_VALUE)).replace("_", " ")
    degrees = ", ".join(
        f"{facts[f'degree_{key}']:g}" for key in ("min", "mean", "max") if f"degree_{key}" in facts
    )
    consensus_distance = report.summary.get("consensus_distance")
    values = {
        "kind": kind if facts.get("static", True) else f"{kind}, changes each round",
        "twins, edges": f"{facts.get('twins', NO_VALUE)}, {facts.get('edges', NO_VALUE)}",
        "diameter": facts.get("diameter", NO_VALUE),
        "degree, lowest, mean, highest": degrees,
        "mixing": facts.get("mixing", NO_VALUE),
        "spectral gap": format_metric(facts.get("spectral_gap"), 4),
        "consensus distance at the end": _format_scientific(consensus_distance),
    }
    rows = [(key, escape_text(value)) for key, value in values.items()]
    if report.is_live:  # no process has all models
        del rows[-1]
    terms = ["edge", "diameter", "degree", "mixing", "spectral gap"]
    if report.site:  # the traffic on the edges is not known here
        table = make_html_table(("planned graph", ">"), rows, "facts")
        return make_tag(
            "section",
            make_tag("h2", "Who learnt from whom"),
            make_tag("p", "The merges of other sites are not seen here.", class_="hint"),
            make_tag("div", table, _draw_influence_matrix(report), class_="beside"),
            render_terms(*terms),
        )
    picture = make_tag("figure", run_diagrams.draw_topology_traffic(report.history))
    side = make_tag(
        "div", make_html_table(("graph", ">"), rows, "facts"), _draw_influence_matrix(report)
    )
    text = (
        "Edges are stronger and wider the more bytes they carried; dotted ones carried none. Twins"
        f" are coloured by their last {report.metrics.leading.title}."
    )
    text += " Scripted attackers have a red ring." * ("attackers" in report.summary)
    return make_tag(
        "section",
        make_tag("h2", "Who learnt from whom"),
        make_tag("p", text, class_="hint"),
        make_tag("div", picture, side, class_="beside"),
        render_terms(*terms, *([] if report.is_live else ["consensus distance"])),
    )


def render_incident_timeline(report: RunRecord) -> str:
    """Render the timeline of the run, and a list of the incidents and their consequences."""
    items = []
    for span, text in narrative.describe_incidents(report.history, report.incident_spans):
        time = narrative.format_incident_time(span)
        time_tag = make_tag("b", escape_text(time), " ") if time else ""
        items.append(make_tag("li", time_tag, escape_text(text), value=span.number))
    rejected_trainings = narrative.describe_rejected_trainings(report.history)
    incident_list = (
        make_tag("ol", *items, class_="incidents")
        if items
        else make_tag("p", "No twin or link failed, and none was scripted to.")
    )
    keys = [("training", "local training"), ("up", "present"), ("round", "end of a round")]
    hint = render_legend(
        *keys,
        ("down", "switched off"),
        ("dead", "process dead"),
        ("overlay", "other incident"),
        ("incident", "one-time incident"),
    )
    if report.is_live:
        hint = render_legend(*keys, ("down", "absent"))
        incident_list = _render_live_incidents(report, items)
    figure = "".join(
        make_tag(
            "figure",
            run_diagrams.draw_run_timeline(report.history, report.incident_spans, width),
            class_=f"full {update_filter}",
        )
        for update_filter, width in (("on-wide", 1060), ("on-narrow", 400))
    )
    note = ""
    twin_count = len(report.history.last_state.rows)
    if twin_count > run_diagrams.MAX_TIMELINE_ROWS:
        text = f"The {run_diagrams.MAX_TIMELINE_ROWS} most eventful of {twin_count:,} twins."
        note = make_tag("p", text, class_="hint")
    if report.site:
        text = (
            "Other sites are drawn as their statuses arrived here, without their training."
            " A time in which this site's node did not run is not marked."
        )
        note += make_tag("p", escape_text(text), class_="hint")
    return make_tag(
        "section",
        make_tag("h2", "Timeline"),
        note,
        hint,
        figure,
        make_tag("h3", "What happened"),
        incident_list,
        make_tag("p", rejected_trainings) if rejected_trainings else "",
    )


def _render_live_incidents(report: RunRecord, absences: Sequence[str]) -> str:
    """Render the list items `absences`, and the last notices of the node."""
    notices = report.history.notices
    lines = [
        make_tag("li", make_tag("b", format_seconds(notice.t)), " ", escape_text(notice.text))
        for notice in notices[-MAX_NOTICES:]
    ]
    if len(notices) > MAX_NOTICES:
        lines.insert(0, make_tag("li", format_count(len(notices) - MAX_NOTICES, "earlier notice")))
    parts = make_tag("ol", *absences, class_="incidents") if absences else ""
    parts += make_tag("ul", *lines) if lines else ""
    return parts or make_tag("p", "No absence or failure was noticed.")


def render_twin_tables(report: RunRecord) -> str:
    """Render two tables: the scores of every twin, and its scanner and data."""
    document, lead = report.summary, report.metrics.leading
    if report.site and not document["twins"]:
        return ""
    attackers, has_best = document.get("attackers", ()), "privacy" not in document
    honest = [twin["test"] for name, twin in document["twins"].items() if name not in attackers]
    limits = {
        metric: _find_extremes([scores.get(metric.key) for scores in honest])
        for metric in report.metrics
    }
    heads = [
        "twin",
        *(f">{escape_text(metric.title)}" for metric in report.metrics),
        f">val. {escape_text(lead.title)}",
        *([">best model"] if has_best else []),
        *([">gain"] if report.local_baseline else []),
        ">rounds",
        ">sent",
        "state",
    ]
    rows = []
    names = select_listed_twins(document, lead)
    for name in names:
        twin = document["twins"][name]
        cells = [
            escape_text(f"{name} (attacker)" if name in attackers else name),
            *(
                _mark_extremes(
                    metric,
                    twin["test"].get(metric.key),
                    () if name in attackers else limits[metric],
                )
                for metric in report.metrics
            ),
            format_metric(twin["validation"].get(lead.key)),
            *([_format_best_model(twin.get("best"))] if has_best else []),
        ]
        if report.local_baseline:
            score = twin["test"].get(lead.key)
            cells.append(_format_gain(lead, score, _get_baseline_score(report, name)))
        again = f" #{twin['incarnation']}" if twin["incarnation"] > 1 else ""
        rows.append(
            [
                *cells,
                str(twin["rounds"]),
                format_bytes(twin["bytes_sent"]),
                escape_text(twin.get("state", "") + again),
            ]
        )
    text = _explain_twin_table(report, has_best)
    if len(names) < len(document["twins"]):
        text += (
            f" The {len(names)} weakest and strongest of {len(document['twins']):,}; summary.json"
            " has all."
        )
    top = (
        make_tag("h2", "Every twin" + " of this site" * bool(report.site)),
        make_tag("p", text, class_="hint"),
        make_html_table(heads, rows, "dense"),
        render_terms(
            metrics=[each for each in report.metrics if each not in report.metrics.headline]
        ),
    )
    heading = make_tag("h3", "Data" if report.site else "Scanners and shards")
    return make_tag("section", *top, heading, _render_shard_table(report, names))


def _explain_twin_table(report: RunRecord, has_best: bool) -> str:
    """Explain the marks and columns that the table of twins has."""
    title = report.metrics.leading.title
    words = [
        "▲ best and ▼ worst of a column" + ", attackers aside" * ("attackers" in report.summary)
    ]
    if report.local_baseline:
        words.append(f"gain: how much better test {title} is than the twin's local-only baseline")
    if has_best:
        words.append(
            f"best model: validation and test {title} of the twin's best model on its own"
            " validation data, and its round (models/best, if models are saved)"
        )
    cause = "a restart" if report.is_live else "a crash"
    return "; ".join([*words, f"#2: second incarnation, after {cause}."])


def _list_previews(report: RunRecord) -> list[tuple[str, Path]]:
    files = []
    for name in report.state.rows:
        found, first = (report.folder / "previews" / f"{name}{end}.png" for end in ("-found", ""))
        files += [(name, file) for file in (found, first) if file.is_file()][:1]
    return files


def render_sample_slices(report: RunRecord) -> str:
    """Render one picture of slices per scanner configuration, or "" if there are none."""
    figures: list[str] = []
    seen: set[str] = set()
    bytes_left = MAX_SLICE_BYTES
    for name, file in _list_previews(report):
        configuration = report.raw_facts.get("twins", {}).get(name, {}).get("scanner") or {}
        key = (
            repr(sorted(configuration.items()))
            if configuration and file.stem == name
            else file.stem
        )
        data = file.read_bytes()
        if key in seen or len(data) > bytes_left or len(figures) == MAX_SLICES:
            continue
        seen.add(key)
        bytes_left -= len(data)
        image = make_tag(
            "img",
            src=f"data:image/png;base64,{base64.b64encode(data).decode()}",
            alt=f"sample slice of {name}",
        )
        mark = make_tag("span", "synthetic", class_="badge") if report.synthetic else ""
        thickness = configuration.get("slice_mm")
        thickness_text = "" if thickness is None else f"{thickness:g}\u00a0mm"
        text = ", ".join(filter(None, (format_scanner(configuration), thickness_text)))
        figures.append(
            make_tag(
                "figure",
                make_tag("div", image, mark, class_="slice"),
                make_tag("figcaption", make_tag("b", escape_text(name)), " ", escape_text(text)),
            )
        )
    if not figures:
        return ""
    hint = (
        "Synthetic sample slices, as each scanner twin would acquire them."
        if report.synthetic
        else "Sample slices, one per scanner configuration."
    )
    has_results = any(file.stem != name for name, file in _list_previews(report))
    shows_results = has_results and not report.has_detections
    if shows_results:
        hint = "What each twin's model makes of test images at the end."
    elif has_results:
        hint += (
            " Green: findings. Orange: the twin's surest detections in test images at the end, as"
            " many as there are findings."
        )
    return make_tag(
        "section",
        make_tag("h2", "What the twins answer" if shows_results else "What the scanners see"),
        make_tag("p", hint, class_="hint"),
        make_tag("div", *figures, class_="slices results" if shows_results else "slices"),
    )


def render_rerun_instructions(report: RunRecord) -> str:
    """Render the commands that repeat the run, and its settings and package versions."""
    document, facts, source = report.summary, report.raw_facts, report.raw_facts.get("source")
    executor = (
        f" --executor {document['executor']}"
        if document.get("executor") in ("local", "ray")
        else ""
    )
    rerun = (
        "" if report.site else f"p2pftl run scenario.yaml{' --live' * report.is_live}{executor}\n"
    )
    command = make_tag("pre", escape_text(f"{rerun}p2pftl replay .\np2pftl report ."))
    text = (
        "In the folder of this run. The first command gives the same digest with any executor and"
        " any number of workers."
    )
    if report.site:
        text = "In the folder of this run, these commands show it again and rewrite this report."
    elif document.get("privacy", {}).get("randomness") == "system":
        text = "In the folder of this run. The first command spends epsilon again, on new noise."
    elif report.is_live:
        text = "In the folder of this run. Results depend on real timing, and may differ."
    model, data = facts.get("model", {}), facts.get("data", {})
    left = [
        ("seed", escape_text(document["seed"])),
        ("fingerprint", make_tag("code", escape_text(report.history.last_state.fingerprint)))
        if report.site
        else ("digest", make_tag("code", escape_text(document["digest"]))),
        ("executor", escape_text(document["executor"])),
        (report.history.last_state.clock_name, format_seconds(document["virtual_seconds"])),
        ("wall time", format_wall_time(document["wall_seconds"])),
        *(
            (f"version of {escape_text(name)}", escape_text(version))
            for name, version in sorted(document.get("versions", {}).items())
        ),
    ]
    left += [
        (
            f"source {escape_text(key)}",
            escape_text(format_setting(str(value) if key == "seed" else value)),
        )
        for key, value in (source or {}).items()
    ]
    right = [
        (escape_text(key), escape_text(format_setting(value)))
        for key, value in sorted(facts.get("policies", {}).items())
    ]
    right += [
        (f"model {escape_text(key)}", escape_text(format_setting(value)))
        for key, value in model.items()
    ]
    right += [
        (
            escape_text(f"data {rename_patients(key, report.facts.group)}"),
            escape_text(format_setting(value)),
        )
        for key, value in data.items()
        if key not in UNLISTED_DATA_FACTS
        and (key, report.facts.group) != ("patients", "image")
        and not (report.site and (key == "split" or not document["twins"]))
    ]
    tables = make_tag(
        "div",
        make_html_table(("run", ""), left, "facts"),
        make_html_table(("made of", ""), right, "facts"),
        class_="grid2",
    )
    return make_tag(
        "section",
        make_tag("h2", "About this run" if report.site else "Run it again"),
        make_tag("p", text, class_="hint"),
        command,
        tables,
        render_terms("seed", *([] if report.site else ["digest"]), "executor"),
    )


def _render_source_link(report: RunRecord) -> str:
    """Render a sentence on the source task with a link to its report, "" if there was none."""
    source = report.raw_facts.get("source")
    if not source:
        return ""
    text = narrative.describe_source_task(source)
    if (report.folder / "source/report.html").is_file():
        link = make_tag("a", "Its report", href="source/report.html") + "."
    else:
        link = ""
    return make_tag("p", escape_text(text), " ", link, class_="lead")


def _render_key_figures(report: RunRecord, local_baseline: SummaryDict | None) -> list[str]:
    document, (lead, *others) = report.summary, report.metrics.headline
    mean, messages = document["mean"], document["messages"]
    figures = [
        (
            f"{'honest' if document.get('attackers') else 'mean'} test {lead.title}",
            format_metric(mean.get(lead.key)),
            ", ".join(f"{metric.title} {format_metric(mean.get(metric.key))}" for metric in others),
        )
    ]
    if report.site:
        own = len(document["twins"])
        name = f"{'mean ' * (own > 1)}test {lead.title} here"
        figures = [(name, *figures[0][1:])] if own else []
    if local_baseline:
        limits = local_baseline["interval"][lead.key]
        interval = (
            f"95 % interval {format_difference(limits[0])} to {format_difference(limits[1])}"
            if limits
            else ""
        )
        figures += [
            ("local-only baseline", format_metric(local_baseline["mean"].get(lead.key)), ""),
            ("margin", format_difference(local_baseline["margin"][lead.key]), interval),
        ]
    rounds = document.get("stopped_after") or document["rounds"]
    undelivered = report.history.last_state.describe_undelivered_messages()
    figures += [
        (
            "sent from here" if report.site else "sent",
            format_bytes(document["bytes_sent"]),
            f"{format_count(messages['sent'], 'message')}, {undelivered},"
            f" {report.history.last_state.describe_refused_messages()}",
        ),
        (
            report.history.last_state.clock_name,
            format_seconds(document["virtual_seconds"]),
            f"{format_wall_time(document['wall_seconds'])} wall, {format_count(rounds, 'round')}",
        ),
    ]
    return [render_key_figure(*figure) for figure in figures]


def render_key_figure(name: str, value: str, detail: str = "") -> str:
    """Render a figure in large type under its name, with a detail in small type below."""
    small = make_tag("small", escape_text(detail)) if detail else ""
    return make_tag(
        "div", make_tag("dt", escape_text(name)), make_tag("dd", escape_text(value), small)
    )


def _draw_curve_pair(
    report: RunRecord, name: str, curves: Curves, baseline_curves: Curves
) -> list[str]:
    """Draw the curves over virtual time and over rounds; [] if there are fewer than two rounds."""
    over_time, over_rounds = build_curve_plots(report, name, curves, baseline_curves)
    if len(over_rounds.bands) < 2:
        return []
    return [make_tag("figure", charts.draw_curves(plot)) for plot in (over_time, over_rounds)]


def build_curve_plots(
    report: RunRecord, name: str, curves: Curves, baseline_curves: Curves
) -> tuple[Plot, Plot]:
    """Return the plots of the twins' curves over virtual time and over rounds.

    Args:
        name: title of both plots
        curves: twin -> points
        baseline_curves: the same in the local-only baseline
    """
    marks = (
        [(span.start, span.number, span.text) for span in report.incident_spans]
        if len(report.incident_spans) <= 12
        else []
    )
    rounds, times = aggregate_by_round(curves), aggregate_by_time(curves)
    over_time = Plot(
        name,
        f"{report.history.last_state.clock_name}, s",
        times,
        extract_twin_curves(curves, "time"),
        aggregate_by_time(baseline_curves),
        marks,
    )
    over_rounds = Plot(
        name,
        "round",
        rounds,
        extract_twin_curves(curves, "round"),
        aggregate_by_round(baseline_curves),
    )
    return over_time, over_rounds


def _draw_influence_matrix(report: RunRecord) -> str:
    """Draw the weight that each twin (row) gave to each participant (column) in its merges."""
    names = [*report.history.last_state.rows, *([CLOUD] if report.history.last_state.cloud else [])]
    if not report.history.influence or len(names) > 26:
        return ""
    receivers = [row.name for row in report.history.last_state.own_rows]
    rows = [
        [report.history.influence.get((receiver, sender), 0.0) for sender in names]
        for receiver in receivers
    ]
    cell = max(14.0, min(34.0, 330.0 / len(names)))
    drawn = charts.draw_matrix(
        rows,
        [_strip_name_prefix(name) for name in names] if cell >= 20 else (),
        receivers,
        cell,
        show_shares=True,
        name="Weights in merges",
    )
    return make_tag(
        "figure",
        drawn,
        make_tag(
            "figcaption", "weight that a twin (row) gave to whom (column), over all its merges"
        ),
    )


def select_listed_twins(document: SummaryDict, lead: Metric) -> list[str]:
    """Return all twins, or the weakest and the strongest if there are too many."""
    names = list(document["twins"])
    if len(names) <= MAX_LISTED_TWINS:
        return names
    scores = {name: document["twins"][name]["test"].get(lead.key) or 0.0 for name in names}
    order = sorted(names, key=lambda name: (lead.improvement(0.0, scores[name]), name))
    chosen = {*order[: MAX_LISTED_TWINS // 2], *order[-MAX_LISTED_TWINS // 2 :]}
    return [name for name in names if name in chosen]


def _render_shard_table(report: RunRecord, names: Sequence[str]) -> str:
    """Render the scanner, the sizes of the data sets and the neighbours of each twin."""
    classes = report.history.last_state.plan.classes if report.history.last_state.plan else ()
    heads = [
        "twin",
        "vendor",
        "kernel",
        ">kVp",
        ">dose",
        ">slice, mm",
        ">offset, HU",
        ">speed",
        f">{report.facts.group}s",
        ">train",
        ">val.",
        ">test",
        "labels",
        "neighbours",
    ]
    rows = []
    for name in names:
        facts, shard = (
            report.raw_facts.get("twins", {}).get(name, {}),
            report.history.shards.get(name),
        )
        scanner = facts.get("scanner") or (dict(shard.scanner) if shard else {})
        cells = [
            f"{name} ({format_twin_data(name, facts)})" if "domain" in facts else name,
            *(
                _format_scanner_value(scanner.get(key))
                for key in ("vendor", "kernel", "kvp", "dose", "slice_mm", "hu_offset", "speed")
            ),
            *(
                facts.get(key, getattr(shard, key, NO_VALUE))
                for key in ("patients", "train", "validation", "test")
            ),
        ]
        rows.append([
            *map(escape_text, cells),
            charts.draw_label_balance(get_label_counts(report, name), classes),
            escape_text(join_names(facts.get("neighbours") or ())),
        ])  # fmt: skip
    class_keys = "".join(
        make_tag("span", make_tag("i", class_=f"class-{i % 6}"), escape_text(name))
        for i, name in enumerate(classes)
        if any(get_label_counts(report, twin) for twin in names)
    )
    terms = render_terms("shard", "kernel", "kVp", "dose", "HU", *["speed"] * (not report.is_live))
    if report.is_live:  # the speed is simulated, and so is the scanner that a site's plan names
        speed = heads.index(">speed")
        for cells in (heads, *rows):
            del cells[1 if report.site else speed : speed + 1]
    table = make_html_table(heads, rows, "dense shards")
    return table + make_tag("p", class_keys, class_="legend") + ("" if report.site else terms)


def get_label_counts(report: RunRecord, name: str) -> list[int]:
    """Return the number of a twin's images in each class."""
    planned = report.raw_facts.get("twins", {}).get(name, {}).get("labels")
    if planned is not None:  # empty for masks and values, where a shard counts all as class 0
        return list(planned.values())
    shard = report.history.shards.get(name)
    return list(shard.labels if shard else ())


def _format_scanner_value(value: Any) -> str:
    if value is None:
        return NO_VALUE
    return f"{value:g}" if isinstance(value, float | int) else str(value)


def render_legend(*items: tuple[str, str]) -> str:
    """Render a legend from (CSS class of the key, text) pairs."""
    return make_tag(
        "p",
        *(
            make_tag("span", make_tag("i", class_=f"key {kind}"), escape_text(text))
            for kind, text in items
        ),
        class_="legend",
    )


def _get_baseline_score(report: RunRecord, twin: str) -> float | None:
    """Return the leading metric of a twin on the test set in the local-only baseline."""
    row = report.local_baseline.last_state.rows.get(twin) if report.local_baseline else None
    value = row.metrics.get("test", {}).get(report.metrics.leading.key) if row else None
    return None if value is None else float(value)


def _find_extremes(values: Sequence[float | None]) -> tuple[float | None, float | None]:
    """Return the lowest and the highest value; None for one that many twins share."""
    defined = [value for value in values if value is not None]
    if len(defined) < 2:
        return None, None
    max_count = max(1, len(defined) // 4)
    low, high = min(defined), max(defined)
    return (
        low if defined.count(low) <= max_count else None,
        high if defined.count(high) <= max_count else None,
    )


def _mark_extremes(metric: Metric, value: float | None, limits: Sequence[float | None]) -> str:
    if value is None or value not in limits:
        return format_metric(value)
    best = value == limits[metric.higher_is_better]
    return make_tag(
        "b", "▲ " if best else "▼ ", format_metric(value), class_="best" if best else "worst"
    )


def _format_gain(metric: Metric, score: float | None, baseline_score: float | None) -> str:
    if score is None or baseline_score is None:
        return NO_VALUE
    return format_difference(metric.improvement(baseline_score, score))


def _format_best_model(best: SummaryDict | None) -> str:
    if best is None:
        return NO_VALUE
    validation, test = format_metric(best["validation"]), format_metric(best["test"])
    return f"{validation} / {test} ({best['round']})"


def _format_scientific(value: object) -> str:
    return (
        f"{value:.3g}"
        if isinstance(value, int | float) and not isinstance(value, bool)
        else NO_VALUE
    )


def _strip_name_prefix(name: str) -> str:
    """Return "03" for "ct-03"."""
    return name.rpartition("-")[2]
