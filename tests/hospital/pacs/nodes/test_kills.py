"""A node that is killed again and again while studies arrive."""

import json
import random
import signal
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
from pydicom import dcmread
from pydicom.dataset import Dataset
from pynetdicom import evt

from examples.hospital.network import is_listening, send_once, send_until_stored, wait_until
from examples.hospital.pacs import TITLE, BuiltInPacs
from examples.hospital.sites import federate
from p2pftl.hospital.consortium.experiments import select_experiment
from p2pftl.hospital.membership.site import open_site
from tests.support.cases import slow, sweep
from tests.support.hospital.pacs_sites import (
    ALONE,
    HELD_OUT,
    Tap,
    WatchedSite,
    fetch_answers,
    get_labels,
    hash_images,
    scan_patients,
)
from tests.support.hospital.tap import ARMED_FILE, KILL_FILE, LEARN

STUDIES, STUDIES_PER_LIFE = 200, 8
RECEIVE = "p2pftl.hospital.pacs.intake.reception:IncomingDicomHandler.store"
# function, most calls before the kill, whether it counts from the return, longest delay in s
MOMENTS = [
    ("pynetdicom.association:Association.send_c_store", 4, True, 0.0),  # sent, not noted
    (RECEIVE, 30, False, 0.005),
    (RECEIVE, 30, True, 0.0),  # stored, not acknowledged
    ("p2pftl.hospital.pacs.intake.filing:StudyWriter.store_entries", 1, False, 0.03),
    (LEARN, 1, False, 0.1),
    (LEARN, 1, True, 0.5),  # the state and the model are saved
    ("p2pftl.hospital.pacs.models:submit_candidate_model", 1, False, 0.2),
    ("p2pftl.hospital.pacs.answers.compose:create_pacs_result", 4, True, 0.01),
]


class CountingPacs(BuiltInPacs):
    """Counts how often it is sent each object."""

    sends: Counter[str]

    def _store(self, event: evt.Event) -> int:
        self.sends[event.request.AffectedSOPInstanceUID] += 1
        return super()._store(event)


def send_until_killed(site: WatchedSite, objects: list[Dataset]) -> list[Dataset]:
    """Return the objects that were not acknowledged, and the last one that was.

    Without that one, a kill just after the last image of a series would leave it in doubt.
    """
    left, process = [*objects], site.process
    assert process is not None

    def has_ended() -> bool:
        left[:] = send_once(left, TITLE, site.address)
        return process.poll() is not None

    wait_until(has_ended, "the kill")
    assert process.returncode == -signal.SIGKILL
    return objects[max(len(objects) - len(left) - 1, 0) :] if left else objects[-1:]


@pytest.mark.parametrize("kills", [slow(len(MOMENTS)), sweep(20)])
def test_repeated_node_kills_neither_lose_nor_duplicate_studies_or_predictions(
    tmp_path: Path, tap: Tap, kills: int
) -> None:
    site, studies = WatchedSite(tmp_path / "north", "ct-01", "CT01"), scan_patients("CT01", STUDIES)
    pacs, chance = CountingPacs(tmp_path / "pacs", [], site.address), random.Random(37)
    pacs.sends, left, sent = Counter(), list[Dataset](), 0
    first, *others = (MOMENTS * kills)[:kills]  # the first life lasts until a model answers
    with pacs:
        site.create(answers=pacs.address)
        site.write_labels(get_labels(studies))
        federation = federate([site], ALONE, *HELD_OUT, "live.new_studies=1")
        for life, moment in enumerate([first, *chance.sample(others, len(others))], 1):
            target, calls, at_return, delay = moment
            order = target, chance.randint(1, calls), at_return, chance.uniform(0, delay)
            (tap.folder / KILL_FILE).write_text(json.dumps(order))
            due = STUDIES - STUDIES_PER_LIFE * (kills - life)
            new = [data for study in studies[sent:due] for data in study.objects]
            with site.run_node(federation):
                wait_until(lambda: is_listening(site.address.port), "the receiver")
                send_until_stored(left, TITLE, site.address)
                (tap.folder / ARMED_FILE).touch()
                left, sent = send_until_killed(site, new), due
            (tap.folder / ARMED_FILE).unlink()
        (tap.folder / KILL_FILE).unlink()
        with site.run_node(federation):
            send_until_stored(left, TITLE, site.address)
            site.wait("all studies to be used", lambda: site.count_used() == STUDIES)
            site.wait("the answers", lambda: site.count_sent() >= STUDIES)
            held_out = tap.get_held_out("test") | tap.get_held_out("validation")
            expected = Counter(hash_images(studies) - held_out)
            site.wait("the last cycle", lambda: tap.list_learnt()[-1][1] == expected)

    with closing(select_experiment(open_site(site.folder)).open_store()) as store:
        assert not [*store.incoming.iterdir(), *store.outgoing.iterdir()]
        copies = [dcmread(file) for file in store.studies.glob("*/*/*")]
        assert {data.SOPInstanceUID: data.PixelData for data in copies} == {
            store.pseudonymize_uid(data.SOPInstanceUID): data.PixelData
            for study in studies
            for data in study.objects[:-1]
        }
    assert site.query("SELECT state, images FROM series") == [("complete", 3)] * STUDIES
    for _, images in tap.list_learnt():
        assert images <= expected  # each at most once, and none that is held out
    assert [len(fetch_answers(pacs, study.objects)) for study in studies] == [1] * STUDIES
    assert site.query("SELECT state FROM answers") == [("sent",)] * STUDIES
    assert len(pacs.sends) == STUDIES < pacs.sends.total()
