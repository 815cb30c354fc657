"""Control characters of files and run folders do not reach the terminal."""

import ast
import io
import re
from collections.abc import Mapping
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import pytest

import p2pftl
from p2pftl.core.events import Event, RunPlanned
from p2pftl.core.utils.terminal_text import (
    CONTROL_CHARACTERS,
    escape_control_characters,
    print_text,
)
from p2pftl.reporting.report.terminal.console import TerminalConsole
from p2pftl.reporting.report.terminal.console_log import PlainDisplay, QuietDisplay
from p2pftl.reporting.report.terminal.live import LiveDisplay
from p2pftl.reporting.report.terminal.plan_view import print_plan
from tests.support.reporting.run_reports import recorded, write_report
from tests.support.reporting.staged import CLASSES, staged

EVIL = "\x1b]0;OWNED\x07\x1b[2J\x9b31m\u202e"
PACKAGE = Path(p2pftl.__file__).parent


def spoil(value: Any) -> Any:
    """Append EVIL to the names of twins and classes, and to every sentence."""
    if isinstance(value, str):
        return (
            value + EVIL if " " in value or value.startswith("ct-") or value in CLASSES else value
        )
    if isinstance(value, Mapping):
        return {spoil(key): spoil(item) for key, item in value.items()}
    return type(value)(map(spoil, value)) if isinstance(value, list | tuple) else value


@pytest.fixture(scope="module")
def foreign_run() -> list[Event]:
    return [
        replace(event, **{item.name: spoil(getattr(event, item.name)) for item in fields(event)})
        for event in staged(lost=True)
    ]


def terminal() -> TerminalConsole:
    return TerminalConsole(file=io.StringIO(), force_terminal=True, width=150, height=60)


def test_live_display_and_plan_escape_control_characters(foreign_run: list[Event]) -> None:
    console = terminal()
    with LiveDisplay(console) as live:
        for event in foreign_run:
            live(event)
    assert isinstance(foreign_run[0], RunPlanned)
    print_plan(foreign_run[0], console)
    shown = console.file.getvalue()  # type: ignore[attr-defined]
    assert r"\x1b]0;OWNED" in shown
    assert "\x1b]0;" not in shown
    assert not {"\x07", "\x9b", "\u202e"} & set(shown)


@pytest.mark.parametrize("display", [PlainDisplay, QuietDisplay])
def test_plain_and_quiet_displays_escape_control_characters(
    display: Any, foreign_run: list[Event]
) -> None:
    stream = io.StringIO()
    with display(stream) as lines:
        for event in foreign_run:
            lines(event)
    assert r"\x1b]0;OWNED\x07\x1b[2J\x9b31m\u202e" in stream.getvalue()
    assert not CONTROL_CHARACTERS.search(stream.getvalue())


@pytest.mark.slow
@pytest.mark.charts
def test_run_report_escapes_control_characters(tmp_path: Path, foreign_run: list[Event]) -> None:
    shown = write_report(recorded(tmp_path, foreign_run))
    assert r"\x1b]0;OWNED\x07\x1b[2J\x9b31m\u202e" in shown
    assert not CONTROL_CHARACTERS.search(shown)


def test_print_text_escapes_surrogates_and_keeps_valid_unicode(
    capsys: pytest.CaptureFixture[str],
) -> None:
    print_text("a\udcff\tb\nc ä 頭")
    assert capsys.readouterr().out == "a\\udcff\tb\nc ä 頭\n"


def test_console_prints_rich_markup_literally() -> None:
    console = terminal()
    console.print("[red]a[/link] :smile:")
    assert console.file.getvalue() == "[red]a[/link] :smile:\n"  # type: ignore[attr-defined]


def test_escaping_control_characters_is_idempotent() -> None:
    assert escape_control_characters(escape_control_characters(EVIL)) == escape_control_characters(
        EVIL
    )


@pytest.mark.slow
def test_package_prints_dynamic_text_only_through_escaping_helpers() -> None:
    """Only fixed texts may be given to `print`, and only one module may make consoles."""
    for path in PACKAGE.rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        if path.name == "terminal_text.py" or not re.search(r"print|echo|Console", text):
            continue
        for call in ast.walk(ast.parse(text)):
            if isinstance(call, ast.Call):
                name = ast.unparse(call.func)
                fixed = all(isinstance(item, ast.Constant) for item in call.args)
                assert name not in ("typer.echo", "Console", "traceback.print_exc"), path
                assert name != "print" or fixed, f"{path}:{call.lineno}: call print_text"
