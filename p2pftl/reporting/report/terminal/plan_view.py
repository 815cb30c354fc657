"""Print the plan of a run: graph, data, model, predicted cost and incidents."""

from collections.abc import Iterator, Mapping
from typing import Any

from rich.console import Console
from rich.panel import Panel
from rich.text import Text

from p2pftl.core.events import RunPlanned
from p2pftl.core.events.facts import SourceTaskInfo, TopologyInfo
from p2pftl.core.findings import Level, format_findings, select_findings
from p2pftl.reporting.report.terminal.console import (
    TerminalConsole,
    make_rich_table,
    print_findings,
)
from p2pftl.reporting.results.checks import assess
from p2pftl.reporting.results.evaluation.confounding import assess_site_confounding
from p2pftl.reporting.results.evidence import Evidence
from p2pftl.reporting.results.formatting import (
    format_bytes,
    format_count,
    format_seconds,
    format_test_sets,
    format_twin_data,
)
from p2pftl.reporting.results.plan_facts import PlanInfo
from p2pftl.reporting.results.privacy import describe_planned_privacy
from p2pftl.reporting.results.profiles import Profiles, tabulate_profiles_for_terminal
from p2pftl.reporting.results.run_state import RunState
from p2pftl.reporting.results.secure_aggregation import describe_secure_sum
from p2pftl.reporting.results.table import Cell, Table

MAX_PLAN_TWINS = 40


def print_plan(
    plan: RunPlanned,
    console: Console | None = None,
    *,
    packing: str = "",
    security: str = "",
    profiles: Profiles | None = None,
    wall_time: str = "",
    memory: str = "",
) -> None:
    """Print what decides trust in a planned run, then its graph, data, cost and incidents.

    Args:
        console: where to print, standard output if None
        packing: how the twins would be packed into Ray actors on this machine
        security: how messages are signed, encrypted and filtered
        wall_time: how long the run would take on this machine
        memory: how much memory the run would need
    """
    screen = console or TerminalConsole()
    state = RunState()
    state.apply_event(plan)
    facts = state.facts
    findings = assess(Evidence(state))
    screen.print(Text(_describe_experiment(plan, facts), "bold"), soft_wrap=True)
    print_findings(screen, format_findings(findings, "at the end"))
    if source := facts.source:
        screen.print(Text("first ", "bold").append(_describe_source_run(source), "not bold"))
    lines = _list_overview(plan, facts, packing, security, wall_time, memory)
    overview = [(Cell(title, style="dim"), text) for title, text in lines if text]
    screen.print(
        Panel(
            make_rich_table(Table(("", ""), overview)),
            title=Text(plan.name, "bold"),
            title_align="left",
            border_style="cyan",
        )
    )
    screen.print(make_rich_table(_build_twin_table(facts)))
    if profiles and len(profiles) > 1:
        first = f" of the first {len(profiles)} twins" if len(profiles) < len(facts.twins) else ""
        screen.print(f"training and validation data{first}", style="italic")
        for table in tabulate_profiles_for_terminal(
            profiles, with_histograms=not screen.options.ascii_only
        ):
            screen.print(make_rich_table(table))
    incidents = [(f"{each['at']:g} s", each["text"]) for each in facts.incidents]
    incidents += [(f"round {each['at']:g}", each["text"]) for each in facts.round_incidents]
    screen.print("incidents" if incidents else "no incidents", style="italic")
    if incidents:
        screen.print(make_rich_table(Table((">", ""), incidents)))
    print_findings(screen, map(str, select_findings(findings, Level.ROUTINE)))


def _describe_experiment(plan: RunPlanned, facts: PlanInfo) -> str:
    """Say in plain words who learns what, and on how many patients that is tested."""
    goal = f"{format_count(len(facts.twins), 'twin')} will learn {plan.goal}".strip()
    return (
        f"{goal}. Of {format_count(facts.data['patients'], facts.split_unit)},"
        f" {facts.count_held_out_patients():,} are kept out of training to test the result."
    )


def _describe_source_run(source: SourceTaskInfo) -> str:
    """Describe the source task that is run first, and its cost."""
    kind = "synthetic, " if source["synthetic"] else ""
    model = (
        "the mean of its models" if source["model"] == "mean" else f"the model of {source['model']}"
    )
    cost = (
        f"{format_count(source['rounds'], 'round')},"
        f" {format_seconds(source['virtual_seconds'])} virtual, {format_bytes(source['bytes'])}"
    )
    data = f"{kind}{source['images']} images of {', '.join(source['classes'])}"
    part = "body and head" if source["head"] else "the body"
    return (
        f"the source task {source['name']} ({format_count(source['twins'], 'twin')}, {data},"
        f" {cost}); all twins start from {part} of {model}"
    )


def _list_overview(
    plan: RunPlanned,
    facts: PlanInfo,
    packing: str,
    security: str,
    wall_time: str,
    memory: str,
) -> Iterator[tuple[str, str]]:
    """Yield the title and text of each line of the plan overview. One without text is not shown."""
    yield "method", plan.method
    graph = facts.topology
    yield "graph", _describe_graph(graph)
    if "partners" in graph:  # the spectral gap would be that of all edges
        yield "partners", graph["partners"]
    elif facts.averages_with_neighbours:
        gap = f"spectral gap {graph['spectral_gap']:.3f} (of {graph['gap_of']})"
        yield "mixing", f"{graph['mixing']}, {gap}"
    # Data and model
    yield "data", _describe_data(facts)
    if facts.unit != "image":
        cases = format_count(facts.data["cases"], facts.unit)
        yield "labels", f"of {cases}; each is judged by {facts.data['pooling']}"
    yield "tests", format_test_sets(facts.data)
    if panel := facts.describe_panel():
        yield "test curves", f"{panel}; all are tested after the last round"
    if sites := facts.describe_panel_sites():
        yield "curves' data", f"{sites}; the results use all sites"
    if confounding := assess_site_confounding(facts.data.get("site_labels", {})):
        yield "sites", confounding.describe("is measured by the run")
    if "backbone" in facts.model:
        yield "model", _describe_model(facts)
    for key in ("network", "training"):
        twins = list(facts.twins.items())[:MAX_PLAN_TWINS]
        if lines := [f"{name}: {text}" for name, twin in twins if (text := getattr(twin, key))]:
            yield key, "\n".join(lines)
    if public := facts.model.get("public_images"):
        yield "public images", f"{public}; twins send only their predictions for these"
    yield "task", facts.model.get("settings", "")
    # Policies, privacy and security
    policies = ", ".join(f"{key} {policy}" for key, policy in facts.policies.items())
    yield "policies", policies
    if facts.privacy:
        yield "privacy", describe_planned_privacy(facts.privacy)
    if facts.secure_aggregation:
        yield "secure sum", describe_secure_sum(facts)
    cloud = facts.cloud
    if cloud is None:
        yield "cloud", "none"
    else:
        every = "round" if cloud["every"] == 1 else f"{cloud['every']} rounds"
        yield "cloud", f"{cloud['use']}, every {every}, twins wait {cloud['wait']:g} s"
        if "sampled" in cloud:
            trained = f"{cloud['sampled']} of {len(facts.twins)} twins train in each round"
            others = "sleep" if facts.has_sleepers else "receive every model, which is traffic"
            yield "sampling", f"{trained}; the others {others}"
    yield "security", security
    if facts.attacks:
        lines = [*facts.attack_script, "mean scores are those of the other twins"]
        yield "attacks", "\n".join(lines)
    yield "robust", "\n".join(facts.robustness.get("tolerates", ()))
    # Predicted cost and execution
    predicted = facts.predicted
    assert predicted is not None
    yield "exchange", predicted.get("exchange", "")
    size = "of up to" if facts.secure_aggregation or "exchange" in predicted else "of"
    yield (
        "predicted",
        f"{format_count(plan.rounds, 'round')}, {format_seconds(predicted['virtual_seconds'])}"
        f" virtual, {format_count(predicted['messages'], 'message')} {size}"
        f" {format_bytes(predicted['message_bytes'])} ="
        f" {format_bytes(predicted['bytes'])}; incidents and losses aside",
    )
    yield "wall time", wall_time
    yield "memory", memory
    yield "on Ray", packing
    device = next((twin.device for twin in facts.twins.values() if twin.device), None)
    if device:
        yield (
            "devices",
            f"one behind every twin, a day is {format_seconds(device['day_s'])} virtual,"
            f" {format_count(device['history'], 'day')} lived before the start",
        )
    yield "seed", str(plan.seed)


def _describe_graph(graph: TopologyInfo) -> str:
    if "kind" not in graph:
        return f"{format_count(graph['twins'], 'twin')}; the method uses no edge between them"
    kind = graph["kind"].replace("_", " ") + ("" if graph["static"] else ", new every round")
    edges = format_count(graph["edges"], "one-way edge" if graph.get("directed") else "edge")
    reach = "disconnected" if graph["diameter"] is None else f"diameter {graph['diameter']}"
    return (
        f"{kind}: {format_count(graph['twins'], 'twin')}, {edges}, {reach},"
        f" degree {graph['degree_min']}..{graph['degree_max']}, mean {graph['degree_mean']:.1f}"
    )


def _describe_data(facts: PlanInfo) -> str:
    data = facts.data
    synthetic = "synthetic, " if data["synthetic"] else ""
    split = (
        f"a domain each, {data['test']} test images in all"
        if facts.has_domains
        else f"split {data['split']}"
    )
    groups = f"{data['patients']} {facts.split_unit}s, " if facts.has_groups else ""
    unit = "volumes" if facts.split_unit == "volume" else "images"
    text = f"{data['use']} ({synthetic}{groups}{data['images']} {unit}), {split}"
    if data.get("is_colour"):
        return f"{text}, in colour"
    can_be_colour = data["use"] in ("images", "npz", "medmnist", "coco_boxes", "domains")
    return f"{text}, in grey" if can_be_colour and not data["synthetic"] else text


def _describe_model(facts: PlanInfo) -> str:
    model = facts.model
    if model.get("behind"):  # a knowledge policy sends values that are not model parameters
        shared = f"up to {model['shared']:,} numbers travel"
    elif model["shared"] == model["parameters"]:
        shared = "all shared"
    else:
        shared = f"{model['shared']:,} shared"
    default_weights = "of the source task" if facts.source else "drawn from the seed"
    words = [
        model["backbone"],
        f"{model['parameters']:,} parameters ({shared})",
        f"weights {model['weights'] or default_weights}",
    ]
    if model.get("embedding", "last") != "last":
        words.append("a head on several depths")
    words.append(f"{model.get('precision', 'fp32')} on {model.get('device', 'cpu')}")
    return ", ".join(words)


def _build_twin_table(facts: PlanInfo) -> Table:
    rows: list[list[object]] = []
    for name, twin in list(facts.twins.items())[:MAX_PLAN_TWINS]:
        counts = " / ".join(map(str, (twin.labels or {}).values()))
        rows.append(
            [
                name,
                "same" if (scanner := _format_plan_scanner(twin.scanner)) == name else scanner,
                f"{twin.scanner['speed']:g}x",
                str(twin.patients),
                f"{twin.train}+{twin.validation}",
                format_twin_data(name, vars(twin)) if facts.has_domains else counts,
            ]
        )
    if (more := len(facts.twins) - MAX_PLAN_TWINS) > 0:
        rows.append(["...", f"and {more} more", "", "", "", ""])
    classes = " / ".join(next(iter(facts.twins.values())).labels or ())
    last = "domain and classes" if facts.has_domains else classes
    return Table(("twin", "scanner", ">speed", f">{facts.split_unit}s", ">train+val", last), rows)


def _format_plan_scanner(scanner: Mapping[str, Any]) -> str:
    """Describe a scanner's configuration, omitting unknown and default values."""
    if "rescanned" in scanner:
        return f"rescanned: {scanner['rescanned']}"
    if "vendor" not in scanner:
        return str(scanner.get("seen") or "-")
    parts = [scanner["vendor"], scanner["kernel"], f"{scanner['slice_mm']:g} mm"]
    if scanner["dose"] != 1:
        parts.append(f"{scanner['dose']:g}x")
    parts += [f"{key} {scanner[key]:g}" for key in ("pitch", "modulation") if key in scanner]
    if scanner["hu_offset"]:
        parts.append(f"{scanner['hu_offset']:+g} HU")
    return " ".join(parts)
