"""Continuous learning with privacy and a secure sum, from the studies to the answers."""

import pytest
from safetensors.numpy import load_file

from examples.hospital.pacs import BuiltInPacs
from examples.hospital.sites import run_command
from p2pftl.core import events
from p2pftl.experiments.runner.model_card import STAYS_AT_SITE
from p2pftl.hospital.pacs.model_files import locate_model, read_required_model_card
from tests.support.hospital.federations import join_and_seal
from tests.support.hospital.pacs_sites import hash_images
from tests.support.hospital.privacy_sites import (
    PrivateSite,
    federate_privately,
    get_shared_heads,
    label_and_learn,
    wait_for_rest,
)
from tests.support.hospital.releases import check_releases

PATIENTS = 40  # so that ten of them train, and both classes validate


def add_patients(sites: list[PrivateSite], to: list[PrivateSite]) -> None:
    for site in to:
        site.add_patients(PATIENTS)
    label_and_learn(sites)


def withdraw_released_patient(site: PrivateSite) -> None:
    released = {image for *_, images in site.list_seen("masked") for image in images}
    study = next(study for study in site.studies if hash_images([study]) & released)
    run_command(site.home, "site", "withdraw", study.objects[0].PatientID)
    site.studies.remove(study)


@pytest.mark.slow
def test_continual_dp_releases_patients_once_and_withdrawal_changes_only_local_head(
    sites: list[PrivateSite],
) -> None:
    north, south, west = sites
    pacs = BuiltInPacs(north.home.parent / "pacs", [], north.address)
    with pacs:
        for site in sites:
            site.create(answers=pacs.address if site is north else None)
        federation = federate_privately(sites, "secure_aggregation={}")
        for site in sites:
            join_and_seal(site.home, federation.file, federation.fingerprint, "--continuous")
            site.start(federation)

        add_patients(sites, to=[north, south])  # west has no studies, so there is no sum
        assert [site.count_booked() for site in sites] == [0, 0, 0]
        assert any("holds back" in event.text for event in north.list_events(events.Notice))
        north.wait("answers from its own head", lambda: north.count_sent() == PATIENTS)

        add_patients(sites, to=[west])
        first = [site.count_booked() for site in sites]
        assert first == [site.count_studies().learnt for site in sites]
        (head,) = get_shared_heads(sites)

        (model,) = south.folder.glob("*/models/ct-02.safetensors")
        rounds, before = south.find_idle_round(), load_file(model)
        withdraw_released_patient(south)
        south.wait("another cycle", lambda: south.find_idle_round() not in (None, rounds))
        wait_for_rest(sites)
        assert get_shared_heads(sites) == {head}
        assert [site.count_booked() for site in sites] == first
        assert any((values != before[name]).any() for name, values in load_file(model).items())

        add_patients(sites, to=sites)
        north.wait("more answers", lambda: north.count_sent() >= 2 * PATIENTS)
        for site in sites:
            site.check_node()
            site.running.close()

    released = check_releases(sites)
    assert len(released.totals) == 2
    assert len(get_shared_heads(sites) - {head}) == 1
    for site in sites:
        learnt = site.count_studies().learnt + (site is south)
        assert released.count_images(site.twin).total() == site.count_booked() == learnt
        assert not site.list_events(events.SecureSumAborted)
    serving = north.read_overview().twins[north.twin].serving
    card = read_required_model_card(
        locate_model(next(north.folder.glob("pacs/models/*")), north.twin, serving)
    )
    assert STAYS_AT_SITE in card["caveats"]
