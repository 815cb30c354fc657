"""Test that simulated and live twins follow the same rules of quarantine."""

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import events
from p2pftl.core.utils.state_codec import join_byte_chunks, pack_state, unpack_state
from p2pftl.hospital.pacs.site_link import LiveScannerLink
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.topology.topologies import Complete
from p2pftl.twin.checkpoint import LinkState
from p2pftl.twin.quarantine import describe_scanner
from p2pftl.twin.scanner_link import SimulatedScannerLink
from p2pftl.twin.twin import Twin
from p2pftl.twin.twin_parts import ScannerLink
from tests.support.hospital.site_link import KEY, TWIN, add_series, read_keys, run_cycle
from tests.support.policies.lda_sites import Sites, make_sites
from tests.support.toys import simulate
from tests.support.twin.scanner_runs import BROKEN, ward

# The scanner passes its phantom scan at 1 s, fails at 2 s, and is back in service by 6 s.
FAULTY = "ct-02"
HEALTHY, UNNOTICED, FAILED, IN_REPAIR, BACK = 0.9, 1.9, 2.5, 4.5, 9.0
RunRound = Callable[[float], ScannerLink[Any]]


def make_simulated_link() -> SimulatedScannerLink:
    return ward(troubles=BROKEN)(FAULTY)


@pytest.fixture
def simulated() -> RunRound:
    link = make_simulated_link()

    def run_round(t: float) -> SimulatedScannerLink:
        link.advance(t)
        return link

    return run_round


@pytest.fixture
def restored() -> RunRound:
    """A simulated link that is restored from its checkpoint after each round."""
    link = make_simulated_link()

    def run_round(t: float) -> SimulatedScannerLink:
        nonlocal link
        link.advance(t)
        saved = join_byte_chunks(pack_state(link.save_state()))
        link = make_simulated_link()
        link.restore_state(unpack_state(saved, [LinkState]))
        return link

    return run_round


@pytest.fixture
def live(tmp_path: Path) -> Iterator[RunRound]:
    """A live link that gets the log of the same scanner, and one study before each round."""
    mirror = make_simulated_link()
    with closing(StudyStore(tmp_path, KEY)) as store, closing(StudyStore(tmp_path, KEY)) as own:
        link = LiveScannerLink(TWIN, own, read_keys, 1, by_mask=False)

        def run_round(t: float) -> LiveScannerLink:
            mirror.advance(t)
            add_series(store, int(t))
            store.set_scanner_status(TWIN, describe_scanner(mirror.device.log.state))
            run_cycle(link)
            return link

        yield run_round


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("driver", ["simulated", "restored", "live"])
@pytest.mark.parametrize(
    ("rounds", "withholds", "retracts"),
    [
        pytest.param([HEALTHY, UNNOTICED], False, False, id="fault not found yet"),
        pytest.param([HEALTHY, UNNOTICED, FAILED], True, True, id="faulty studies shared"),
        pytest.param([HEALTHY, FAILED], True, False, id="only sound studies shared"),
        pytest.param([FAILED], True, False, id="nothing shared"),
        pytest.param([UNNOTICED, FAILED, IN_REPAIR], True, True, id="during repair"),
        pytest.param([UNNOTICED, FAILED, BACK], False, False, id="back in service"),
    ],
)
def test_link_withholds_in_quarantine_and_retracts_only_if_faulty_studies_were_shared(
    request: pytest.FixtureRequest,
    driver: str,
    rounds: list[float],
    withholds: bool,
    retracts: bool,
) -> None:
    *_, link = map(request.getfixturevalue(driver), rounds)
    assert bool(link.withholding_reason) == withholds
    assert (link.device_status.quality == 0) == withholds
    assert link.current_data().retracts == retracts


@dataclass(frozen=True)
class SitesWithScanner(Sites):
    """Twins of `gossip_lda` with a scanner each."""

    def __call__(self, name: str) -> Twin:
        twin = super().__call__(name)
        twin.device_link = self.device_link(name)
        return twin


@pytest.mark.slow
@pytest.mark.parametrize("has_faulty_studies", [True, False])
def test_peers_drop_record_of_quarantined_twin_only_if_it_holds_faulty_studies(
    tmp_path: Path, has_faulty_studies: bool
) -> None:
    arrivals = ward().arrivals if has_faulty_studies else None
    scanners = ward(troubles=BROKEN, arrivals=arrivals)
    sites = make_sites(Complete(twins=2), rounds=16, device_link=scanners)
    outcome = simulate(SitesWithScanner(**vars(sites)), tmp_path)
    withheld = [event.round for event in outcome.of(events.UpdateWithheld)]
    weights = {
        event.round: event.weights.get(FAULTY, 0)
        for event in outcome.of(events.Merged)
        if event.twin != FAULTY
    }
    assert weights[withheld[0] - 1] > 0
    assert {weights[number] == 0 for number in withheld[1:]} == {has_faulty_studies}
    assert weights[withheld[-1] + 2] > 0
