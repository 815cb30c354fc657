"""Render synthetic CT in the test's process; starting the renderers costs more than rendering."""

import io
import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path

import pytest

from p2pftl.synthetic.sources import case_rendering, volumes


@contextmanager
def render_volumes_here() -> Iterator[None]:
    """Serve the requests for volumes without processes; test_boxes.py tests those."""

    def render(module: str, missing: Mapping[Path, case_rendering.Case]) -> Iterator[Path]:
        for path, case in missing.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            request = io.StringIO(json.dumps({"path": str(path), **asdict(case)}))
            case_rendering.serve_cases(request, io.StringIO(), volumes._render_to_file)
            yield path

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(case_rendering, "_render_missing_cases", render)
        yield
