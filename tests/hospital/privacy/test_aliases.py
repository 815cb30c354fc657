"""An image under two IDs is put to the operator, and never changes who else is released."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from p2pftl.cli.hospital import prompts
from p2pftl.core.errors import DataError
from p2pftl.data.cohort import Catalogue, Cohort, Sample, Shard
from p2pftl.hospital.consortium.experiments import find_experiment
from p2pftl.hospital.consortium.sealing import list_cohorts
from p2pftl.hospital.ledger.exclusions import record_withdrawn_samples
from p2pftl.hospital.membership.decisions import DecisionStore, Seal
from p2pftl.hospital.membership.site import Site, open_site
from p2pftl.hospital.privacy.budget import describe_budget
from p2pftl.hospital.privacy.cohort_checks import check_no_aliases, confirm_aliases
from p2pftl.hospital.privacy.sealed_cohort import CohortSealTracker
from p2pftl.hospital.privacy.twin_ledger import TrainingPatients, TwinLedger
from tests.support.cases import slow
from tests.support.hospital.federations import make_private
from tests.support.hospital.ledgers import make_cohort, make_site, open_ledger, release
from tests.support.hospital.nodes import p2pftl, read_error
from tests.support.hospital.table_sites import command, federate_and_seal, run_nodes


def list_samples(cohort: Cohort) -> Catalogue:
    samples = tuple(Sample(f"{k}.png", 0, 0, str(k), "") for k in range(len(cohort)))
    return Catalogue(
        samples, ("x", "y"), synthetic=False, unit="grey", identities=cohort.identities
    )


def open_sealed(site: Site, cohort: Cohort, twin: str = "a") -> TwinLedger:
    ledger = open_ledger(site, "one", twin)
    seal = Seal(digests={twin: frozenset()}, is_continuous=True)
    ledger.seal = CohortSealTracker(
        DecisionStore(site.folder, "one"), twin, latest=seal, in_use=seal
    )
    catalogue = list_samples(cohort)
    ledger.track_samples(catalogue, Shard(catalogue.samples, (), ()))
    return ledger


def read_seal_state(ledger: TwinLedger) -> str:
    ledger.review_seal()
    assert ledger.seal is not None
    return ledger.seal.state


@pytest.mark.parametrize("event", ["withdrawal", "release"])
def test_patient_with_images_of_others_removes_nobody_from_sealed_batch(
    tmp_path: Path, event: str
) -> None:
    site = make_site(tmp_path / "site")
    cohort = make_cohort(range(6))
    ledger = open_sealed(site, cohort)
    assert read_seal_state(ledger) == "ready"
    copies = make_cohort(range(3))
    identities = tuple(replace(one, patient=(b"intruder",)) for one in copies.identities)
    if event == "withdrawal":
        record_withdrawn_samples(site, "intruder", identities)
    else:
        release(site, "other", replace(copies, identities=identities, patients=np.zeros(3, int)))
    assert not ledger.has_excluded_samples()
    assert not ledger.mask_unreleased_images(cohort).any()
    assert not ledger.charge_privacy_budget(cohort, np.arange(6) >= 3, b"without the three")
    assert read_seal_state(ledger) == "unsealed"
    for number in range(3):
        record_withdrawn_samples(site, f"patient {number}", ())
    assert read_seal_state(ledger) == "ready"
    assert ledger.mask_unreleased_images(cohort).sum() == 3


def test_alias_of_released_patient_does_not_suspend_the_seal(tmp_path: Path) -> None:
    site = make_site(tmp_path / "site")
    cohort = make_cohort(range(3))
    release(site, "one", cohort)
    record_withdrawn_samples(site, "other", cohort.identities)
    assert read_seal_state(open_sealed(site, cohort)) == "ready"


def test_continuous_batch_with_one_image_under_two_new_ids_waits(tmp_path: Path) -> None:
    twice = make_cohort([0]).identities + make_cohort([0], name="second").identities
    cohort = replace(make_cohort(range(2)), identities=twice)
    assert read_seal_state(open_sealed(make_site(tmp_path / "site"), cohort)) == "unsealed"


def test_person_with_another_id_at_each_twin_is_refused_and_then_released_once(
    tmp_path: Path,
) -> None:
    site = make_site(tmp_path / "site")
    first = make_cohort(range(3))
    second = make_cohort(range(2, 5), name="second")
    check_no_aliases(site, dict.fromkeys("ab", list_samples(first)))
    catalogues = {"a": list_samples(first), "b": list_samples(second)}
    with pytest.raises(DataError, match="E306"):
        check_no_aliases(site, catalogues)
    assert confirm_aliases(site, catalogues) == 2
    check_no_aliases(site, catalogues)
    assert release(site, "one", first) == 3
    assert open_sealed(site, second, "b").mask_unreleased_images(second).sum() == 2


def test_dp_sgd_stops_for_image_that_is_withdrawn_under_another_id(tmp_path: Path) -> None:
    site = make_site(tmp_path / "site")
    catalogue = list_samples(make_cohort(range(3)))
    ledger = open_ledger(site, "one", is_batched=False)
    ledger.track_samples(catalogue, Shard(catalogue.samples, (), ()))
    record_withdrawn_samples(site, "other", catalogue.identities[:2])
    with pytest.raises(DataError, match="E306"):
        ledger.has_excluded_samples()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("event", "spent"),
    [slow("withdrawal", "23 patients spent up to 3"), ("release", "24 patients spent up to 4")],
)
def test_seal_refuses_renamed_patient_until_operator_links_the_ids(
    tmp_path: Path, event: str, spent: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (north,) = federate_and_seal(tmp_path, 1, **make_private(tmp_path))
    site = open_site(north / "site")
    if event == "withdrawal":
        command(north, "site", "withdraw", "ID-ill-3")
    else:
        data = list_cohorts(find_experiment(site, None), "seal")[0]["ct-01"]
        earlier = open_ledger(site, "earlier", epsilon=1, is_batched=False)
        earlier.unbooked = TrainingPatients.from_shard(data.catalogue, data.shards["ct-01"])
        earlier.charge_training_patients()
    table = north / "ct/manifest.csv"
    table.write_text(table.read_text().replace("ID-ill-3,", "renamed,"))
    error = read_error(p2pftl(north, "site", "seal", "--yes"))
    assert error.startswith("E306")
    assert "ill/3.png" in Path(error.split()[-1]).read_text()
    monkeypatch.setattr(prompts, "has_terminal", lambda: True)
    refused = p2pftl(north, "site", "seal", "--same-patients", typed="no")
    assert read_error(p2pftl(north, "site", "seal", "--yes")).startswith("E306")
    command(north, "site", "seal", "--yes", "--same-patients")
    linked = p2pftl(north, "site", "seal", typed="no")
    tables = [one.output.partition("lower epsilon")[0] for one in (refused, linked)]
    assert tables[0] == tables[1]
    assert spent.partition(" spent")[0] in tables[0]
    run_nodes(north)
    assert spent in describe_budget(site)
