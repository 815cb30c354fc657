"""A small valid scenario that every test changes in one place."""

from pathlib import Path

import pytest

from p2pftl.core.errors import P2pftlError
from p2pftl.scenario.load import load_scenario
from tests.support.scenario.scenario_text import Refusal, Write, text


@pytest.fixture
def write(tmp_path: Path) -> Write:
    """Write a scenario; returns its path."""

    def written(content: str | bytes | None = None, **changes: str | None) -> Path:
        path = tmp_path / "s.yaml"
        data = text(**changes) if content is None else content
        path.write_bytes(data if isinstance(data, bytes) else data.encode())
        return path

    return written


@pytest.fixture
def refusal(write: Write) -> Refusal:
    """Load a scenario that must be refused; returns the error."""

    def refused(
        content: str | bytes | None = None, overrides: tuple[str, ...] = (), **changes: str | None
    ) -> P2pftlError:
        with pytest.raises(P2pftlError) as caught:
            load_scenario(write(content, **changes), overrides)
        assert "\n" not in str(caught.value)
        return caught.value

    return refused
