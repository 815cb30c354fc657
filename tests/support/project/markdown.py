"""Parse the pages of the documentation."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[3]


class Block(NamedTuple):
    """A fenced block: language, what follows it, text."""

    language: str
    about: str
    text: str


def text_of(page: str) -> str:
    return (ROOT / page).read_text(encoding="utf-8")


def blocks(page: str) -> list[Block]:
    return [
        Block(*found)
        for found in re.findall(
            r"^```(\w*) ?([^\n]*)\n(.*?)^```$", text_of(page), re.MULTILINE | re.DOTALL
        )
    ]


def commands(page: str) -> list[str]:
    """Return the commands of a page's console blocks. Lines without a prompt are output."""
    return [command for block in blocks(page) for command in _list_commands(page, block)]


def follow(page: str, folder: Path) -> Iterator[str]:
    """Save and extend a page's files in `folder`, and yield its p2pftl commands in between."""
    for block in blocks(page):
        action, _, name = block.about.partition("=")
        if action in ("save", "append"):
            with open(folder / name, "w" if action == "save" else "a", encoding="utf-8") as file:
                file.write(block.text)
        yield from (line for line in _list_commands(page, block) if line.startswith("p2pftl "))


def _list_commands(page: str, block: Block) -> list[str]:
    if block.language != "console":
        return []
    assert block.text.startswith("$ "), f"{page}: a console block must begin with a command"
    lines = [line for line in block.text.splitlines() if line.startswith("$ ")]
    return [line.removeprefix("$ ").partition("  #")[0].strip() for line in lines]


def section(page: str, title: str) -> str:
    """The text below a heading, up to the next one."""
    found = re.search(
        rf"^#+ {re.escape(title)}$(.*?)(?=^#|\Z)", text_of(page), re.MULTILINE | re.DOTALL
    )
    assert found, f"{page} has no section {title}"
    return found[1]


def rows(text: str) -> list[list[str]]:
    """Cells of all table rows but the headings."""
    lines = [
        line for line in text.splitlines() if line.startswith("|") and not line.startswith("|---")
    ]
    return [
        [cell.strip() for cell in line.strip("|").split("|")]
        for line in lines
        if "`" in line.split("|")[1] or re.match(r"\| E\d", line)
    ]
