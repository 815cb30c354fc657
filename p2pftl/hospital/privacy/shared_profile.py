"""Build the summary of a twin's data that other sites see (docs/how-to/joining.md).

Suppressing small counts is not enough, because members may know the exact total. With 100 patients
and class counts of 60 and 37, the suppressed third class must have 3 patients. The published counts
therefore get Laplace noise. The ledger stores the noisy profile, because fresh noise could be
averaged away over restarts and federations. This is disclosure control, not differential privacy.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, replace
from secrets import SystemRandom

from p2pftl.data.bags import Floats
from p2pftl.data.cohort import Catalogue, DataSource
from p2pftl.data.sources.profiles import (
    SAMPLED_PATIENTS,
    DataProfile,
    average_histograms,
    count_patients,
    measure_histograms,
)
from p2pftl.hospital.ledger.ledger_file import detect_restore, open_transaction, read_decisions
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.privacy.patients import assign_patient_numbers
from p2pftl.scenario.federation import Federation

NOISE_PATIENTS = 3.0  # scale of the Laplace noise
_STATE = "data profiles"  # in the ledger's table `states`


def share_profile(site: Site, twin: str, federation: Federation) -> DataProfile | None:
    """Return a twin's noisy data profile for other sites, or None if it may not be shared.

    Raises:
        P2pftlError: if the ledger or the images cannot be read
    """
    scenario = federation.scenario
    if not site.config.limits.shares_profile(has_privacy=scenario.privacy is not None):
        return None
    if detect_restore(site) or site.experiment in read_decisions(site, "declined"):
        return None
    return get_or_renew_noisy_profile(site, twin, scenario.data.source, federation.catalogue)


def get_or_renew_noisy_profile(
    site: Site, twin: str, source: DataSource, catalogue: Catalogue
) -> DataProfile | None:
    """Return a twin's stored noisy data profile, renewing it if enough patients are new.

    A new profile requires that at least half of the patients, and at least twice
    `limits.profile_patients`, have never been in a profile. Returns None if there is no profile
    that may be shared.
    """
    if catalogue.group != "patient":
        return None
    least = site.config.limits.min_profile_patients
    keys = [s.patient for s in catalogue.samples]
    with open_transaction(site) as ledger:
        rows = ledger.query("SELECT state FROM states WHERE twin = ?", _STATE)
        state = json.loads(rows[0][0]) if rows else {"patients": [], "twins": {}}
        numbers = assign_patient_numbers(ledger, site.secret, keys, catalogue.identities)
        new = {*numbers} - {*state["patients"]}
        if len(new) >= max(2 * least, len({*numbers}) / 2):
            samples = [
                replace(s, patient=str(n)) for s, n in zip(catalogue.samples, numbers, strict=True)
            ]
            exact = count_patients(source, replace(catalogue, samples=tuple(samples)))
            shares = measure_histograms(source, samples, max(SAMPLED_PATIENTS, 2 * least))
            state["patients"] += new
            state["twins"][twin] = (
                asdict(add_noise_to_profile(exact, shares, least)),
                sorted(catalogue.classes),
            )
            sql = "REPLACE INTO states (twin, state) VALUES (?, ?)"
            ledger.write(sql, [(_STATE, json.dumps(state).encode())])
            ledger.commit()
    if twin not in state["twins"]:
        return None
    values, classes = state["twins"][twin]
    profile = DataProfile.from_dict(values)
    if profile.suppressed_below < least:  # the operator has raised the limit since
        return None
    return profile if classes == sorted(catalogue.classes) else replace(profile, classes={})


def add_noise_to_profile(exact: DataProfile, shares: Floats, least: int) -> DataProfile:
    """Add noise to all counts, and drop the counts and bins of fewer than `least` patients.

    Args:
        shares: per-patient intensity histograms from `measure_histograms`
    """
    random = SystemRandom()

    def add_noise(count: int) -> int:
        # The difference of two exponential variables has a Laplace distribution.
        noise = NOISE_PATIENTS * (random.expovariate(1) - random.expovariate(1))
        return max(least, round(count + noise))

    def add_noise_to_counts(counts: Mapping[str, int]) -> dict[str, int]:
        return {name: add_noise(count) for name, count in counts.items() if count >= least}

    return DataProfile(
        add_noise(exact.patients),
        add_noise_to_counts(exact.classes),
        add_noise_to_counts(exact.kernels),
        add_noise_to_counts(exact.thicknesses),
        average_histograms(shares * ((shares > 0).sum(0) >= least), digits=2),
        exact.unit,
        suppressed_below=least,
    )
