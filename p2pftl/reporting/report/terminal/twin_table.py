"""The table of the twins in the live view."""

from collections import Counter
from collections.abc import Mapping

from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from p2pftl.reporting.results.formatting import (
    NO_VALUE,
    format_bytes,
    format_count,
    format_metric,
    format_seconds,
)
from p2pftl.reporting.results.run_state import ParticipantStatus, RunState
from p2pftl.reporting.results.scanners.fleet import ScannerState

BAR_CHARACTERS = "▁▂▃▄▅▆▇█"
SCRIPTED_COLOUR = "blue"  # red is for what nobody planned

STATE_STYLES = {
    "training": ("●", "cyan"),
    "waiting": ("○", "dim"),
    "merged": ("◆", "blue"),
    "done": ("✔", "green"),
    "down": ("▼", "yellow"),
    "not yet": ("·", "dim"),
    "left": ("◁", "dim"),
    "crashed": ("✖", "bold red"),
    "lost": ("✖", "bold red"),
    "starting": ("◌", "dim"),
    "ready": ("○", "green"),
    "idle": ("○", "dim"),
    "alone": ("▲", "yellow"),
    "absent": ("▼", "yellow"),
    "catching up": ("▲", "cyan"),
    "not heard": ("?", "yellow"),
    "disk full": ("✖", "bold red"),
    "vacant": ("·", "dim"),
}

LIFECYCLE_STYLES = {  # lifecycle of a scanner -> (word, colour)
    "commissioning": ("new", "dim"),
    "baseline": ("baseline", "cyan"),
    "active": ("active", "green"),
    "warn": ("warn", "yellow"),
    "quarantined": ("QUARANT.", "bold red"),
    "maintenance": ("service", "magenta"),
    "verifying": ("verify", "cyan"),
    "offline": ("OFFLINE", "red"),
    "retired": ("retired", "dim"),
}
HEALTH_BARS = ("calibration", "noise", "uniformity", "tube", "data_freshness")
SITES_TITLE = "learnt from"
TROUBLE_ORDER = {"lost": 0, "crashed": 1, "down": 2, "absent": 2, "left": 3, "not yet": 4}


class TwinTable:
    """Terminal table of the twins, limited to the columns and rows that fit the screen."""

    def __init__(self, run_state: RunState, width: int, max_rows: int) -> None:
        self.run_state = run_state
        self.width = width
        self.split = run_state.split
        # All sparklines share one scale, taken from the twins' recent scores.
        values = [
            value
            for row in run_state.rows.values()
            for value in row.headline_scores.get(self.split, ())[-30:]
        ]
        self.low = min(values, default=0.0)
        self.high = max(values, default=1.0)
        self.has_scanner_names = any(
            row.scanner not in ("", row.name) for row in run_state.rows.values()
        )
        longest = max(len(row.name) for row in run_state.all_participants())
        self.name_width = min(longest, 16 if self.has_scanner_names or width < 80 else 20)
        if width >= 130:
            self.sparkline_width = 14
        elif width >= 100:
            self.sparkline_width = 9
        else:
            self.sparkline_width = 7
        self.visible_rows = _select_visible_rows(run_state, self.split, max_rows)

    def build_table(self) -> Table:
        """Return the table of the visible twins, and of the cloud if there is one."""
        shows_sites = self._has_room_for_sites()
        # The other columns share the width that the column of the sites leaves.
        width = self.width - len(SITES_TITLE) - 2 if shows_sites else self.width
        round_width = 2 * len(f"{self.run_state.rounds}") + 1
        has_devices = self.run_state.fleet.has_scanners
        if shows_sites and width < 80:  # too narrow for both; notes still announce device changes
            has_devices = False
        wide = self.width >= 110
        has_image_counts = any(
            scanner.training_images is not None
            for scanner in self.run_state.fleet.scanners.values()
        )
        shows_scanners = self.has_scanner_names and (width >= 80 or not has_devices)
        if shows_sites and self.width < 72:
            shows_scanners = False
        sent_min_width = 92 if has_devices or shows_sites else 66
        partners_width = min(24, max(8, width - (142 if has_devices else 104)))
        split = "val." if self.split == "validation" else self.split
        score_title = f"{split} {self.run_state.headline_metric.title}"
        table = Table(box=None, padding=(0, 1), show_edge=False, header_style="dim", pad_edge=True)
        columns = [  # title, width, alignment, whether it is shown
            ("twin", self.name_width, "left", True),
            ("scanner", 0, "left", shows_scanners),
            ("state", 13, "left", True),
            ("round", max(5, round_width), "right", True),
            ("device", 14 if wide else 10, "left", has_devices),
            ("images", 6, "right", width >= 130 and has_image_counts),
            ("loss", 5, "right", width >= (100 if has_devices else 72)),
            (SITES_TITLE, len(SITES_TITLE), "right", shows_sites),
            (score_title, 6 + self.sparkline_width, "left", True),
            ("partners", partners_width, "left", width >= (150 if has_devices else 107)),
            ("sent", 7, "right", width >= sent_min_width),
            ("stale", 7, "right", width >= (124 if has_devices else 94)),
        ]
        # The second column takes the remaining width. At a live site, it shows sites, not scanners.
        width_left = self.width - sum(cells + 2 for _, cells, _, shown in columns if shown)
        longest = max([len(row.scanner) for row in self.run_state.rows.values()] or [0])
        self.abbreviates_vendors = width_left < longest
        columns[1] = ("scanner", max(7, min(longest, width_left)), "left", shows_scanners)
        if self.run_state.site:
            longest = max(len(row.site) for row in self.run_state.all_participants())
            columns[1] = ("site", max(4, min(longest, width_left - 2)), "left", True)
        self.visible_columns = [column for column in columns if column[3]]
        for title, cells, justify, _ in self.visible_columns:
            table.add_column(
                title,
                width=cells,
                justify="right" if justify == "right" else "left",
                no_wrap=True,
                overflow="ellipsis",
            )
        for row in self.visible_rows:
            self._add_row(table, row)
        if self.run_state.cloud is not None:
            self._add_row(table, self.run_state.cloud)
        return table

    def _has_room_for_sites(self) -> bool:
        """Return whether to show from how many sites each twin has learnt."""
        facts = self.run_state.facts
        if not facts.has_partners:
            return False
        if facts.policies.get("exchange") == "records":  # the best sign of that method's progress
            return True
        return self.width >= (100 if self.run_state.fleet.has_scanners else 80)

    def summarize_hidden_rows(self) -> list[RenderableType]:
        """Return a summary line for the twins that do not fit, or an empty list if all fit."""
        names = {row.name for row in self.visible_rows}
        hidden_rows = [row for row in self.run_state.rows.values() if row.name not in names]
        if not hidden_rows:
            return []
        states = ", ".join(
            f"{count:,} {state}"
            for state, count in Counter(row.state for row in hidden_rows).most_common()
        )
        text = f" … and {len(hidden_rows):,} more: {states}"
        scores = [value for row in hidden_rows if (value := row.last_score(self.split)) is not None]
        if scores:
            text += (
                f"; {self.split} {self.run_state.headline_metric.title}"
                f" {format_metric(min(scores), 2)}–{format_metric(max(scores), 2)}"
            )
        return [make_dimmed_text_line(text)]

    def _add_row(self, table: Table, row: ParticipantStatus) -> None:
        mark, style = STATE_STYLES.get(row.state, STATE_STYLES["waiting"])
        incarnation = f" #{row.incarnation}" if row.incarnation > 1 else ""
        scanner = self.run_state.fleet.find_scanner(row.name)
        state = row.state
        if state == "crashed" and row.is_crash_scripted:
            style = SCRIPTED_COLOUR
        if row.name in self.run_state.suspicion.suspects:
            mark = "!"
            style = SCRIPTED_COLOUR if row.name in self.run_state.attackers else "bold red"
            state = "suspected"
        alarm_colour = SCRIPTED_COLOUR if row.has_scripted_fault else "red"
        cells: dict[str, RenderableType] = {
            "twin": Text(row.name, style="bold"),
            "scanner": _abbreviate_vendor(row.scanner) if self.abbreviates_vendors else row.scanner,
            "site": Text(row.site, style="dim" if row.is_remote else "bold"),
            "state": Text.assemble(
                (f"{mark} ", style), (state, style), (incarnation, "bold magenta")
            ),
            "round": f"{row.round}/{self.run_state.rounds}",
            "device": _format_device(scanner, self.width >= 110, alarm_colour),
            "images": _format_image_count(scanner),
            "loss": format_metric(row.loss),
            SITES_TITLE: self._format_site_counts(row),
            "score": self._format_score(row),
            "partners": Text(_format_partners(row.partners), style="dim"),
            "sent": format_bytes(row.sent),
            "stale": format_seconds(row.staleness),
        }
        if attacks := self.run_state.attackers.get(row.name):
            cells["twin"] = Text(row.name, style=f"bold {SCRIPTED_COLOUR}")
            cells["scanner"] = Text(f"attacker: {', '.join(attacks)}", style=SCRIPTED_COLOUR)
        if row is self.run_state.cloud:
            cells |= self._build_cloud_cells(row, mark, style)
        # The title of the score column varies, so that column is the fallback of the lookup.
        table.add_row(*(cells.get(title, cells["score"]) for title, *_ in self.visible_columns))

    def _build_cloud_cells(
        self, row: ParticipantStatus, mark: str, style: str
    ) -> dict[str, RenderableType]:
        policy = self.run_state.facts.cloud
        last = (
            f"last {format_count(self.run_state.cloud_last_twins, 'twin')}"
            if self.run_state.cloud_merges
            else ""
        )
        return {
            "scanner": Text(format_cloud_policy(policy), style="dim"),
            "state": Text(
                "○ ready" if row.state == "waiting" else f"{mark} {row.state}", style=style
            ),
            "round": "" if row.is_remote else str(self.run_state.cloud_merges),
            "device": "",
            "images": "",
            "loss": "",
            SITES_TITLE: "",
            "score": Text(last, style="dim"),
            "stale": "",
        }

    def _format_site_counts(self, row: ParticipantStatus) -> Text:
        """Format from how many sites a twin has learnt, after the earlier numbers that fit."""
        counts = self.run_state.influence.site_counts.get(row.name)
        if not counts:
            return Text(NO_VALUE, style="dim")
        current = format_count(counts[-1], "site")
        if not self.run_state.influence.is_exact and counts[-1] < len(self.run_state.rows):
            return Text(f"≥ {current}", style="dim")
        history = ""
        for count in reversed(counts[:-1]):
            if len(f"{count}→{history}{current}") > len(SITES_TITLE):
                break
            history = f"{count}→{history}"
        colour = "green" if counts[-1] == len(self.run_state.rows) else "yellow"
        return Text.assemble((history, "dim"), (current, colour))

    def _format_score(self, row: ParticipantStatus) -> Text:
        value = row.last_score(self.split)
        if value is None:
            return Text(NO_VALUE, style="dim")
        scored_round = row.scored_after[self.split]
        if scored_round < row.round:  # the model has changed since this score
            label = f"round {scored_round}"
            if len(label) > self.sparkline_width:
                label = f"r. {scored_round}"
            return Text(f"{format_metric(value)} {label}", style="dim")
        last_scores = row.headline_scores[self.split][-self.sparkline_width :]
        sparkline = _draw_sparkline(last_scores, self.low, self.high)
        return Text.assemble((format_metric(value), "bold"), " ", (sparkline, "cyan"))


def _select_visible_rows(run_state: RunState, split: str, max_rows: int) -> list[ParticipantStatus]:
    """Select the rows that fit, preferring twins with problems, then the lowest scores."""
    rows = list(run_state.rows.values())
    if len(rows) <= max_rows:
        return rows

    def get_priority(row: ParticipantStatus) -> tuple[int, float, str]:
        value = row.last_score(split)
        trouble = (
            -1 if row.name in run_state.suspicion.suspects else TROUBLE_ORDER.get(row.state, 9)
        )
        return trouble, 2.0 if value is None else value, row.name

    chosen = {row.name for row in sorted(rows, key=get_priority)[: max(1, max_rows - 1)]}
    return [row for row in rows if row.name in chosen]


def _format_device(scanner: ScannerState | None, wide: bool, alarm_colour: str) -> Text:
    """Format a scanner's lifecycle state and health bars, with "?" for unknown values.

    A wide column has a bar for each entry of `HEALTH_BARS`. A narrow column shows only the lowest
    health value. `alarm_colour` takes the place of red.
    """
    if scanner is None or not scanner.lifecycle:
        return Text(NO_VALUE, style="dim")
    word, style = LIFECYCLE_STYLES.get(scanner.lifecycle, (scanner.lifecycle[:8], ""))
    values = [scanner.health.get(part) for part in HEALTH_BARS] if wide else [scanner.lowest_health]
    parts = [(f"{word:<8} ", style), *map(_format_health_bar, values)]
    return Text.assemble(*((text, style.replace("red", alarm_colour)) for text, style in parts))


def _format_health_bar(value: float | None) -> tuple[str, str]:
    if value is None:
        return "?", "dim"
    if value > 0.5:
        colour = "green"
    elif value > 0.2:
        colour = "yellow"
    else:
        colour = "red"
    return BAR_CHARACTERS[min(7, max(0, int(8 * value)))], colour


def _format_image_count(scanner: ScannerState | None) -> str:
    if scanner is None or scanner.training_images is None:
        return NO_VALUE
    return f"{scanner.training_images:,}"


def _draw_sparkline(values: list[float], low: float, high: float) -> str:
    span = (high - low) or 1.0
    return "".join(
        BAR_CHARACTERS[min(7, max(0, int(8 * (value - low) / span)))] for value in values
    )


def _format_partners(names: tuple[str, ...]) -> str:
    """Join partner names, omitting repeated prefixes, as in "ct-02 08 cloud"."""
    words = []
    last_prefix = ""
    for name in names:
        prefix, dash, suffix = name.rpartition("-")
        words.append(suffix if dash and prefix == last_prefix else name)
        last_prefix = prefix if dash else ""
    return " ".join(words)


def _abbreviate_vendor(scanner: str) -> str:
    """Shorten the vendor to three letters: "SIE bone 0.5x"."""
    vendor, _, rest = scanner.partition(" ")
    return f"{vendor[:3]} {rest}"


def format_cloud_policy(policy: object) -> str:
    """Format the cloud's policy and merge interval, such as "fedavg every 2"."""
    if not isinstance(policy, Mapping):
        return ""
    every = policy.get("every")
    return f"{policy.get('use', '')}" + (f" every {every}" if every else "")


def make_dimmed_text_line(text: str) -> Text:
    """Return a dimmed line of text that is truncated instead of wrapped."""
    return Text(text, style="dim", no_wrap=True, overflow="ellipsis")
