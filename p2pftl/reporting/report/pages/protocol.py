"""Build tables of a run's privacy cost, topology, messages, refusals and settings."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pftl.core import codes
from p2pftl.core.findings import Finding, Level
from p2pftl.core.formats.runs import AUDIT
from p2pftl.core.utils.terminal_text import replace_patient_noun
from p2pftl.reporting.results import audit, privacy
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.formatting import (
    format_bytes,
    format_metric,
    format_percent,
    format_seconds,
    format_sentence,
    format_setting,
    format_wall_time,
)
from p2pftl.reporting.results.secure_aggregation import describe_secure_sum
from p2pftl.reporting.results.suspicion import abbreviate_names
from p2pftl.reporting.results.table import Cell, Table

# These data facts are reported elsewhere, or are lists with one entry per test image.
_UNLISTED_DATA_FACTS = (
    "classes", "group", "tests", "test_labels", "test_patients", "test_sites", "cases",
    "site_labels",
)  # fmt: skip
_TRAINING_FACTS = ("aggregator", "mixing", "behind", "shared", "trained", "is_linear_probe")
_MODEL_TITLES = {
    "behind": "values sent besides the model",
    "public_images": "public images",
    "shared": "values shared",
    "trained": "parameters trained",
}


@dataclass(frozen=True)
class Audit:
    """Result of the privacy audit (`p2pftl audit`), formatted for the report.

    Attributes:
        verdict: conclusions of the audit. The first states whether patients are exposed.
        legend: explanations of the attacks and of some terms in the table
    """

    verdict: Sequence[str]
    exposes_patients: bool
    description: str
    table: Table
    legend: Mapping[str, str]
    notes: Sequence[str]

    @property
    def finding(self) -> Finding:
        """The audit's conclusion. It is made after the run, so summary.json does not have it."""
        level = Level.WARNING if self.exposes_patients else Level.NOTE
        return Finding(codes.PATIENTS_EXPOSED, level, f"privacy audit: {self.verdict[0]}")


MAX_REFUSALS = 24


def load_audit(run: RunRecord) -> Audit | None:
    """Load a run's privacy audit, or return None if it is missing, corrupt or out of date."""
    try:
        stored = AUDIT.read_json(run.folder / audit.AUDIT_FILE)
        (first, *numbers), *rows = audit.tabulate_attacks(stored)
        found = Audit(
            audit.describe_audit_verdict(stored),
            audit.exposes_patients(stored),
            audit.describe_audit(stored),
            Table([first, *(f">{title}" for title in numbers)], rows),
            audit.explain_audit_table(stored),
            [str(note) for note in stored["notes"]],
        )
        return found if stored["digest"] == run.summary["digest"] else None
    except OSError, ValueError, LookupError, TypeError, AttributeError:
        return None


def tabulate_privacy(spent: privacy.PrivacySummary) -> Table:
    """Tabulate each twin's DP-SGD settings and spent privacy budget."""
    rows = [
        (
            f"{name} (budget spent)" if twin["exhausted"] else name,
            twin["units"],
            format_percent(twin["sampling_rate"]),
            f"{twin['noise']:.4g}",
            twin["steps"],
            f"{twin['epsilon']:#.4g}",
        )
        for name, twin in spent["twins"].items()
    ]
    return Table(["twin", f">{spent['unit']}s", ">in a step", ">noise", ">steps", ">epsilon"], rows)


def tabulate_private_statistics(spent: privacy.PrivacySummary) -> Table:
    """Tabulate which twins released differentially private statistics, and their epsilon.

    Patient counts are omitted, because the plan has only the counts from the start of the run.
    """
    alike: dict[tuple[str, str], set[str]] = {}
    for name, twin in spent["twins"].items():
        cells = "yes" if twin["steps"] else "no", f"{twin['epsilon']:.4g}"
        alike.setdefault(cells, set()).add(name)
    rows = [(abbreviate_names(names), *cells) for cells, names in alike.items()]
    return Table(["twins", "released", ">epsilon"], rows)


def tabulate_secure_aggregation(run: RunRecord) -> Table:
    """Tabulate the guarantee of secure aggregation and the number of completed sums."""
    rows = [
        ("promise", describe_secure_sum(run.facts)),
        ("in this run", run.state.secure_sums.describe()),
    ]
    return Table(["", ""], rows)


def tabulate_graph(run: RunRecord) -> Table:
    """Tabulate statistics of the topology, such as its diameter and spectral gap."""
    graph = run.facts.topology
    if "kind" not in graph:
        return Table([], [])
    known = graph.get("degree_min"), graph.get("degree_mean"), graph.get("degree_max")
    degrees = [f"{degree:g}" for degree in known if degree is not None]
    changes = "" if graph.get("static", True) else ", changes each round"
    rows: list[tuple[str, object]] = [
        ("kind", graph.get("kind", "").replace("_", " ") + changes),
        ("twins", graph.get("twins")),
        ("edges", graph.get("edges")),
        ("diameter", graph.get("diameter")),
        ("degree: lowest, mean, highest", ", ".join(degrees)),
    ]
    if run.facts.averages_with_neighbours:
        rows.append(("mixing", graph.get("mixing")))
        rows.append(("spectral gap", format_metric(graph.get("spectral_gap"), 4)))
        if (distance := run.summary.get("consensus_distance")) is not None:
            rows.append(("consensus distance at the end", f"{distance:.3g}"))
    return Table(["planned graph" if run.site else "graph", ">"], rows)


def tabulate_message_size(run: RunRecord) -> Table:
    """Tabulate the codec and size of a message, compared with uncompressed float32."""
    state = run.state
    facts = run.facts
    # A message with class statistics holds any number of records, and no model.
    if not state.messages_sent or state.records.last or not (shared := facts.model.get("shared")):
        return Table([], [])
    cost = facts.predicted
    header = cost.get("header_bytes") if cost else 0
    message = cost.get("message_bytes") if cost else 0
    mean = state.bytes / state.messages_sent
    rows = [
        ("codec", format_setting(facts.policies.get("codec"))),
        ("values sent in round 1", f"{shared:,}"),
        ("as plain float32", format_bytes(4 * shared)),
        ("a message, on average", f"{format_bytes(mean)}, {mean / (4 * shared):.3f} of plain"),
    ]
    # Secure aggregation also sends many small messages, which make the mean misleadingly low.
    if facts.secure_aggregation and message:
        rows[-1] = ("a message with masked values", format_bytes(message))
    if header and message:
        share = 100 * header / (message - header)
        rows.append(("its header", f"{format_bytes(header)}, {share:.2f} % of the payload"))
    return Table(["message", ""], rows)


def tabulate_message_outcomes(run: RunRecord) -> Table:
    """Tabulate the numbers of sent, delivered, lost and refused messages, with reasons."""
    state = run.state
    history = run.history
    sent = run.state.messages_sent
    counts = [("sent", "", sent), ("delivered", "", sent - state.messages_lost)]
    if state.is_live:
        counts[1] = ("queued", "receiver absent or done", state.messages_queued)
    counts += [("lost", reason, count) for reason, count in history.lost_messages.most_common()]
    counts += [("refused", " ".join(why), n) for why, n in history.refused_messages.most_common()]
    rows = [
        # The messages that a site refuses are not a fraction of the messages that it sent.
        (*row, format_percent(row[2] / sent) if not (run.site and row[0] == "refused") else None)
        for row in counts
        if sent
    ]
    return Table(["messages", "reason", ">count", ">of sent"], rows)


def tabulate_refusals(run: RunRecord) -> Table:
    """Tabulate refused messages by sender and reason, with suspected attackers first."""
    entries = sorted(
        run.state.suspicion.to_list(), key=lambda e: (not e["suspected"], -e["messages"])
    )
    rows = [
        (
            f"{entry['sender']} (suspected)" if entry["suspected"] else entry["sender"],
            format_sentence(entry["reason"]),
            entry["messages"],
            abbreviate_names(set(entry["by"])),
            f"{format_seconds(entry['first'])} to {format_seconds(entry['last'])}",
        )
        for entry in entries[:MAX_REFUSALS]
    ]
    more = len(entries) - MAX_REFUSALS
    caption = f"{more:,} more rows are in summary.json." if more > 0 else ""
    return Table(["sender", "why", ">messages", "refused by", "when"], rows, caption)


def tabulate_settings(run: RunRecord) -> tuple[Table, Table]:
    """Return one table of run metadata and one of policy, model and data settings."""
    summary = run.summary
    facts = run.facts
    id_name = "fingerprint" if run.site else "digest"
    id_value = run.state.fingerprint if run.site else summary["digest"]
    left = [
        ("method", summary.get("method") or "not recorded"),
        ("seed", str(summary["seed"])),
        (id_name, Cell(id_value, style="code")),
        ("executor", summary["executor"]),
        (run.state.time_axis_label, format_seconds(summary["virtual_seconds"])),
        ("wall time", format_wall_time(summary["wall_seconds"])),
        *(
            (f"rounds {span['first_round']} to {span['last_round']}", f"p2pftl {span['release']}")
            for span in summary["releases"]
        ),
        *((f"version of {name}", one) for name, one in sorted(summary.get("versions", {}).items())),
        *(
            (f"source {key}", str(value) if key == "seed" else format_setting(value))
            for key, value in facts.source.items()
        ),
    ]
    data = {
        f"data {replace_patient_noun(key, facts.split_unit)}": value
        for key, value in facts.data.items()
        if key not in _UNLISTED_DATA_FACTS
        and (key != "patients" or facts.has_groups)
        and not (run.site and (key == "split" or not summary["twins"]))
    }
    # A closed-form head is not trained or averaged, so the settings for that do not apply.
    unused = _TRAINING_FACTS if run.state.records.last else ()
    model = {
        _MODEL_TITLES.get(key, f"model {key}"): value
        for key, value in facts.model.items()
        if key not in (*unused, "notes")
    }
    policies = {key: name for key, name in sorted(facts.policies.items()) if key not in unused}
    settings = policies | model | data
    right = [(key.replace("_", " "), format_setting(value)) for key, value in settings.items()]
    return Table(["run", ""], left), Table(["settings", ""], right)
