"""Render synthetic CT in the test's process; starting the renderers costs more than rendering."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from p2pftl.scanner.synthetic.sources import phantom_cache


@contextmanager
def render_volumes_here() -> Iterator[None]:
    """Render the cases without processes; test_boxes.py tests those."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(phantom_cache, "map_in_processes", lambda f, items: (f(x) for x in items))
        yield
