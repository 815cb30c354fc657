"""Release made-up patients through a site's ledger."""

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.data.cohort import Cohort
from p2pftl.data.patients import hash_given_ids, make_sample_identity
from p2pftl.hospital.membership.site import Site, create_site
from p2pftl.hospital.privacy.twin_ledger import PrivacyCharge, TrainingPatients, TwinLedger


def make_site(folder: Path) -> Site:
    twins = {name: {"path": str(folder.parent / name)} for name in "ab"}
    return create_site(folder, {"name": "north", "via": ["south"], "twins": twins})


def make_cohort(patients: Iterable[int], name: str = "patient", scan: str = "scan") -> Cohort:
    numbers = np.array([*patients])
    identities = tuple(
        replace(
            make_sample_identity([f"{name} {k}"], [f"{scan} {k}".encode()]),
            given_ids=hash_given_ids([f"{name} {k}"]),
        )
        for k in numbers
    )
    return Cohort(
        np.zeros((len(numbers), 1, 1), np.uint8), numbers % 2, "grey", identities=identities
    )


def open_ledger(site: Site, federation: str, twin: str = "a", **release: Any) -> TwinLedger:
    release = {"epsilon": 7, "delta": 1e-5, "is_batched": True} | release
    return TwinLedger(
        site, PrivacyCharge(federation, ("x", "y"), **release), TrainingPatients(), twin
    )


def release(site: Site, federation: str, cohort: Cohort, **options: Any) -> int:
    """Book all patients who can be, and return their number."""
    ledger = open_ledger(site, federation, **options)
    rows = ledger.mask_unreleased_images(cohort)
    assert ledger.charge_privacy_budget(cohort, rows, federation.encode())
    return int(rows.sum())
