"""Print the plan of a run: graph, data, model, predicted cost and incidents."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rich.console import Console
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from p2pftl.events import RunPlanned
from p2pftl.report.terminal.console import TerminalConsole
from p2pftl.results.formatting import (
    format_bytes,
    format_count,
    format_seconds,
    format_test_sets,
    format_twin_data,
    get_group,
)
from p2pftl.results.privacy import describe_planned_privacy, list_noise_warnings
from p2pftl.results.secure_aggregation import list_secure_aggregation_facts

MAX_PLAN_TWINS = 40


def print_plan(
    plan: RunPlanned,
    console: Console | None = None,
    *,
    method: str = "",
    packing: str = "",
    security: str = "",
) -> None:
    """Print graph, twins and their data, predicted cost and incidents of a planned run.

    Args:
        console: where to print, standard output if None
        method: the method, with the keys that make it up
        packing: how the twins would be packed into Ray actors on this machine
        security: how messages are signed, encrypted and filtered
    """
    screen = console or TerminalConsole()
    facts = plan.facts
    if source := facts.get("source"):
        screen.print(Text("first ", "bold").append(_describe_source_run(source), "not bold"))
    screen.print(
        Panel(
            _build_plan_overview(plan, facts, method, packing, security),
            title=Text(plan.name, "bold"),
            title_align="left",
            border_style="cyan",
        )
    )
    screen.print(_build_twin_table(facts))
    screen.print(_build_incident_table(facts["incidents"]))
    for note in (
        *facts["topology"].get("notes", ()),
        *facts["model"].get("notes", ()),
        *facts["predicted"].get("notes", ()),
        *plan.data_notes,
    ):
        screen.print(Text("note ", "yellow").append(note, "default"))
    warnings = list(facts.get("robustness", {}).get("warnings", ()))
    if facts.get("secure_aggregation", {}).get("exposed"):
        warnings.append("secure aggregation does not hide every twin: see the rank audit above")
    for warning in (*warnings, *list_noise_warnings(facts)):
        screen.print(Text("warning ", "bold red").append(warning, "not bold default"))


def _describe_source_run(source: Mapping[str, Any]) -> str:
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


def _build_plan_overview(
    plan: RunPlanned, facts: Mapping[str, Any], method: str, packing: str, security: str
) -> Table:
    grid = Table.grid(padding=(0, 2))
    grid.add_column(style="dim", no_wrap=True)
    grid.add_column(overflow="fold")
    if method:
        grid.add_row("method", Text(method))
    graph = facts["topology"]
    grid.add_row("graph", _describe_graph(graph))
    grid.add_row(
        "mixing",
        f"{graph['mixing']}, spectral gap {graph['spectral_gap']:.3f} (of {graph['gap_of']})",
    )
    grid.add_row("data", _describe_data(facts))
    if tests := format_test_sets(facts["data"]):
        grid.add_row("tests", tests)
    grid.add_row("model", _describe_model(facts))
    policies = ", ".join(f"{key} {policy}" for key, policy in facts["policies"].items())
    grid.add_row("policies", policies)
    if privacy := facts.get("privacy"):
        rest = "" if privacy["complete"] else "; what they learn from private models comes on top"
        grid.add_row(
            "proxies",
            f"learn by DP-SGD: their own steps spend epsilon {privacy['epsilon']:.3g}"
            f" ({privacy['twin']}) per training image, delta n^-1.1{rest}",
        )
    if "dp_sgd" in facts:
        grid.add_row("privacy", describe_planned_privacy(facts["dp_sgd"]))
    for title, text in list_secure_aggregation_facts(facts):
        grid.add_row(title, text)
    cloud = facts["cloud"]
    if cloud is None:
        grid.add_row("cloud", "none")
    else:
        every = "round" if cloud["every"] == 1 else f"{cloud['every']} rounds"
        grid.add_row("cloud", f"{cloud['use']}, every {every}, twins wait {cloud['wait']:g} s")
    if security:
        grid.add_row("security", Text(security))
    if "attacks" in facts:
        lines = (*facts["attack_script"], "mean scores are those of the other twins")
        grid.add_row("attacks", Text("\n".join(lines)))
    if tolerated := facts.get("robustness", {}).get("tolerates"):
        grid.add_row("robust", Text("\n".join(tolerated)))
    predicted = facts["predicted"]
    if "exchange" in predicted:
        grid.add_row("exchange", predicted["exchange"])
    size = "of up to" if "secure_aggregation" in facts or "exchange" in predicted else "of"
    grid.add_row(
        "predicted",
        f"{format_count(plan.rounds, 'round')}, {format_seconds(predicted['virtual_seconds'])}"
        f" virtual, {format_count(predicted['messages'], 'message')} {size}"
        f" {format_bytes(predicted['message_bytes'])} ="
        f" {format_bytes(predicted['bytes'])}; incidents and losses aside",
    )
    if packing:
        grid.add_row("on Ray", packing)
    device = next((twin["device"] for twin in facts["twins"].values() if twin.get("device")), None)
    if device:
        grid.add_row(
            "devices",
            f"one behind every twin, a day is {format_seconds(device['day_s'])} virtual,"
            f" {format_count(device['history'], 'day')} lived before the start",
        )
    grid.add_row("seed", str(plan.seed))
    return grid


def _describe_graph(graph: Mapping[str, Any]) -> str:
    kind = graph["kind"].replace("_", " ") + ("" if graph["static"] else ", new every round")
    return (
        f"{kind}: {format_count(graph['twins'], 'twin')}, {format_count(graph['edges'], 'edge')},"
        f" diameter {graph['diameter']},"
        f" degree {graph['degree_min']}..{graph['degree_max']}, mean {graph['degree_mean']:.1f}"
    )


def _has_domains(facts: Mapping[str, Any]) -> bool:
    """Check whether each twin has a domain with classes of its own."""
    return any("domain" in twin for twin in facts["twins"].values())


def _describe_data(facts: Mapping[str, Any]) -> str:
    data = facts["data"]
    synthetic = "synthetic, " if data["synthetic"] else ""
    split = (
        f"a domain each, {data['test']} test images in all"
        if _has_domains(facts)
        else f"split {data['split']}, common test set {data['test']}"
    )
    groups = "" if get_group(data) == "image" else f"{data['patients']} {get_group(data)}s, "
    return f"{data['use']} ({synthetic}{groups}{data['images']} images), {split}"


def _describe_model(facts: Mapping[str, Any]) -> str:
    model = facts["model"]
    if model.get("behind"):  # a knowledge policy sends other numbers than the model
        shared = f"{model['shared']:,} numbers travel"
    elif model["shared"] == model["parameters"]:
        shared = "all shared"
    else:
        shared = f"{model['shared']:,} shared"
    default_weights = "of the source task" if facts.get("source") else "drawn from the seed"
    words = [
        model["backbone"],
        f"{model['parameters']:,} parameters ({shared})",
        f"weights {model['weights'] or default_weights}",
    ]
    if model.get("adapters"):
        words.append(f"adapters {model['adapters']}")
    if model.get("embedding") == "all":
        words.append("a head on several depths")
    words.append(model.get("precision", "fp32"))
    return ", ".join(words)


def _build_twin_table(facts: Mapping[str, Any]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold", padding=(0, 2, 0, 0))
    twins = facts["twins"]
    classes = next(iter(twins.values()))["labels"]
    has_domains = _has_domains(facts)
    table.add_column("twin", no_wrap=True, min_width=max(map(len, twins)))
    table.add_column(
        "scanner",
        no_wrap=not has_domains,
        max_width=16 if has_domains else None,
        overflow="fold" if has_domains else "ellipsis",
    )
    for title in ("speed", f"{get_group(facts['data'])}s", "train+val"):
        table.add_column(title, justify="right", no_wrap=True, min_width=len(title))
    table.add_column("domain and classes" if has_domains else " / ".join(classes), overflow="fold")
    for name in list(twins)[:MAX_PLAN_TWINS]:
        twin = twins[name]
        counts = (
            format_twin_data(name, twin)
            if has_domains
            else " / ".join(map(str, twin["labels"].values()))
        )
        split = f"{twin['train']}+{twin['validation']}"
        table.add_row(
            name,
            _format_plan_scanner(twin["scanner"]),
            f"{twin['scanner']['speed']:g}x",
            str(twin["patients"]),
            split,
            counts,
        )
    if len(twins) > MAX_PLAN_TWINS:
        table.add_row("...", f"and {len(twins) - MAX_PLAN_TWINS} more", style="dim")
    return table


def _format_plan_scanner(scanner: Mapping[str, Any]) -> str:
    """Describe the configuration of a scanner, without values that are unknown or the default."""
    if "vendor" not in scanner:
        return str(scanner.get("seen") or "-")
    parts = [scanner["vendor"], scanner["kernel"], f"{scanner['slice_mm']:g} mm"]
    if scanner["dose"] != 1:
        parts.append(f"{scanner['dose']:g}x")
    parts += [f"{key} {scanner[key]:g}" for key in ("pitch", "modulation") if key in scanner]
    if scanner["hu_offset"]:
        parts.append(f"{scanner['hu_offset']:+g} HU")
    return " ".join(parts)


def _build_incident_table(incidents: list[Mapping[str, Any]]) -> Table:
    table = Table(
        box=None,
        pad_edge=False,
        show_header=False,
        title="incidents" if incidents else "no incidents",
        title_justify="left",
    )
    table.add_column(justify="right", style="cyan", no_wrap=True)
    table.add_column(overflow="fold")
    for incident in incidents:
        table.add_row(f"{incident['at']:g} s", Text(incident["text"]))
    return table
