"""Shared test settings and fixtures: deterministic examples, and synthetic CT drawn once."""

import gc
import html
import math
import os
import re
import shutil
import signal
import sys
import tempfile
import uuid
from collections.abc import Callable, Generator, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from p2pftl.core.utils.resources import count_usable_cores, measure_usable_memory
from p2pftl.data.cache import decode_cache
from p2pftl.reporting.report.figures.figure import Figure
from p2pftl.scanner.synthetic.sources import phantom_cache, thorax
from p2pftl.simulation.ray.environment import import_ray_for_loopback

# torch.func imports torch's compiler, which imports triton, which prints pages of text at exit.
sys.modules["triton"] = None  # type: ignore[assignment]

# On a busy machine, Ray's processes can need more than the default minute to start.
os.environ.setdefault("RAY_DASHBOARD_STARTUP_TIMEOUT_S", "600")
os.environ.setdefault("RAY_worker_register_timeout_seconds", "600")
os.environ.setdefault("RAY_agent_register_timeout_ms", "600000")
# With Ray's default of 15, the actors of a test's own cluster hardly run on a busy machine.
os.environ.setdefault("RAY_worker_niceness", "0")
import_ray_for_loopback()  # before any test module imports it

# A background job ignores SIGINT, and so would every process that a test interrupts.
signal.signal(signal.SIGINT, signal.default_int_handler)

pytest.register_assert_rewrite("tests.support")
pytest_plugins = ["tests.support.time_limit"]

WORKER_BYTES = 5 << 29  # 2.5 GiB for a worker of pytest-xdist and the commands that it starts
RAY_BYTES = 2 << 30  # for the Ray cluster, which only one worker starts
LONG_TIMEOUT = 2 * 3600  # seconds for a slow or live test
_DRAW = Figure.to_html

settings.register_profile(
    "p2pftl", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("p2pftl")


def pytest_configure(config: pytest.Config) -> None:
    """Hide any GPU from all tests but its own, so that they give the same result everywhere."""
    if config.option.markexpr != "gpu":
        os.environ["CUDA_VISIBLE_DEVICES"] = ""


def pytest_xdist_auto_num_workers() -> int:
    """Return the number of workers for `-n auto`: one per core, as far as the memory allows."""
    fitting = (measure_usable_memory() - RAY_BYTES) // WORKER_BYTES
    return max(1, min(count_usable_cores(), fitting))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from the millions of objects that modules and tests consist of.

    They live to the end, and each full collection would spend a second on them.
    """
    _start_hypothesis()
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(20_000)
        gc.enable()


@given(st.none())
def _start_hypothesis(value: None) -> None:
    """Let Hypothesis register its random generator, which must happen before `gc.freeze`.

    Hypothesis warns unless it finds the generator's owner with `gc.get_referrers`, which skips
    frozen objects.
    """


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Give long tests more time, and group all tests for parallel runs.

    A file's tests run in one process. All files that start Ray share a process, and run first
    because they take longest.
    """
    from tests.support.cases import mark_surplus_cases  # only after `register_assert_rewrite`

    mark_surplus_cases(items)
    for item in items:
        if any(map(item.get_closest_marker, ("slow", "sweep", "live", "gpu"))):
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT))
    excluded = re.findall(r"not (\w+)", config.option.markexpr)
    selected = (item for item in items if not any(map(item.get_closest_marker, excluded)))
    on_ray = {item.path for item in selected if item.get_closest_marker("ray")}
    items.sort(key=lambda item: item.path not in on_ray)
    for item in items:
        item.add_marker(pytest.mark.xdist_group("ray" if item.path in on_ray else str(item.path)))


@pytest.fixture(scope="session")
def synthetic_cache(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Cache of the synthetic CT that this session draws, in one process or several.

    What is in it costs nothing to use again.
    """
    own = tmp_path_factory.getbasetemp()
    folder = (own.parent if "PYTEST_XDIST_WORKER" in os.environ else own) / "cache"
    folder.mkdir(exist_ok=True)
    return folder


@pytest.fixture(scope="session", autouse=True)
def hide_progress() -> Iterator[None]:
    """Progress lines come by the clock, so they would make output depend on the machine's load."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("P2PFTL_PROGRESS", "0")
        yield


@pytest.fixture(scope="session", autouse=True)
def keep_out_of_the_users_cache(synthetic_cache: Path) -> Iterator[None]:
    """Features and copies of datasets go to the session's cache, unless a test chooses another."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("P2PFTL_CACHE", str(synthetic_cache))
        yield


@pytest.fixture(scope="session", autouse=True)
def state_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Keep the copies of the sites' privacy ledgers out of the user's home."""
    folder = tmp_path_factory.mktemp("state")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(folder))
        yield folder


@pytest.fixture(autouse=True)
def use_own_state_home(state_home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Tests that copy one site would else share its ledger."""
    monkeypatch.setenv("XDG_STATE_HOME", str(state_home / uuid.uuid4().hex))


@pytest.fixture(scope="session", autouse=True)
def skip_drawing() -> Iterator[None]:
    """Write the numbers of each chart into a page, in place of its picture.

    Thousands of runs would take seconds each to draw. Tests with the mark `charts`, and runs in a
    process of their own, draw them.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Figure, "to_html", _write_numbers)
        yield


@pytest.fixture(scope="session", autouse=True)
def skip_worker_processes() -> Iterator[None]:
    """Render synthetic CT and decode files in the test's process.

    Starting a worker for each core costs more than the few images of a test. Runs in a process of
    their own, and the tests of the workers, do start them.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(phantom_cache, "map_in_processes", _map_here)
        patch.setattr(thorax, "map_in_processes", _map_here)
        patch.setattr(decode_cache, "SERIAL_SECONDS", math.inf)
        yield


def _map_here(function: Callable[[Any], Any], items: Sequence[Any]) -> Iterator[Any]:
    yield from map(function, items)


@pytest.fixture(autouse=True)
def draw_if_marked(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.node.get_closest_marker("charts"):
        monkeypatch.setattr(Figure, "to_html", _DRAW)


def _write_numbers(figure: Figure) -> str:
    numbers = html.escape(figure.to_table().to_csv())
    return f'<svg role="img" aria-label="{html.escape(figure.title)}"><desc>{numbers}</desc></svg>'


@pytest.fixture
def short() -> Iterator[Path]:
    """A TMPDIR with a short path, because Ray's sockets lie below it."""
    folder = Path(tempfile.mkdtemp(prefix="i", dir="/tmp"))
    yield folder
    shutil.rmtree(folder)


@pytest.fixture(scope="session")
def real_data() -> Path:
    """The folder of real files (`P2PFTL_DATA`), which is no part of the repository."""
    from tests.support.real_data import REAL_DATA  # only after `register_assert_rewrite`

    if not REAL_DATA.is_dir():
        pytest.skip("no real data; set P2PFTL_DATA")
    return REAL_DATA


@pytest.fixture
def provide_data(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Callable[[Path], None]:
    """Set P2PFTL_DATA if a scenario file needs it; the test is skipped without real data."""

    def provide(scenario: Path) -> None:
        if "$P2PFTL_DATA" in scenario.read_text():
            monkeypatch.setenv("P2PFTL_DATA", str(request.getfixturevalue("real_data")))

    return provide
