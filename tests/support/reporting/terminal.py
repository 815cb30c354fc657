"""Capture the live view in a terminal."""

import io

from rich.console import Console


def terminal(width=120, height=40, **options):
    return Console(
        file=io.StringIO(),
        width=width,
        height=height,
        force_terminal=True,
        legacy_windows=False,
        **options,
    )


def screen(live, width, height):
    """The lines of one screen, as a terminal of that size would hold them."""
    console = terminal(width, height, color_system=None)
    console.print(live.draw(width, height))
    return console.file.getvalue().rstrip("\n").split("\n")
