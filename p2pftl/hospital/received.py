"""Build a twin whose data are the studies that its site receives by DICOM."""

import weakref
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from copy import copy
from dataclasses import dataclass, replace

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError
from p2pftl.data.cohort import Catalogue, Shard
from p2pftl.hospital.holdout import get_declared_classes
from p2pftl.hospital.ledger.exclusions import drop_excluded_samples
from p2pftl.hospital.membership.decisions import DecisionStore
from p2pftl.hospital.membership.site import SITE_FILE, Site
from p2pftl.hospital.pacs.patient_keys import remove_issuer_suffix
from p2pftl.hospital.pacs.site_link import LiveScannerLink, StudySnapshot
from p2pftl.hospital.pacs.training_data import (
    LabelledSeries,
    check_source,
    find_series_with_bad_labels,
    list_series,
    make_source_for_stored_studies,
    select_series,
)
from p2pftl.hospital.privacy.patients import needs_patient_ids, protects_patients
from p2pftl.hospital.privacy.sealed_cohort import get_sealed_data_hashes
from p2pftl.hospital.privacy.twin_ledger import TwinLedger
from p2pftl.hospital.site_split import split_patients
from p2pftl.scenario.participant_factory import ParticipantFactory
from p2pftl.scenario.schema import Scenario
from p2pftl.twin.twin import Twin

NO_SAMPLES = Shard((), (), ())


def use_received_studies(scenario: Scenario, site: Site, name: str) -> Scenario:
    """Return the scenario with its data source set to a twin's received DICOM studies.

    Raises:
        UsageError: E640 if the federation cannot use received studies
    """
    check_source(scenario.data.source)
    if scenario.uses_dp_sgd:
        problem = "DP-SGD cannot use received studies: its privacy budget is planned for fixed data"
        fix = "give the twin a path, or ask the organiser for method: gossip_lda"
        raise UsageError(codes.INVALID_SITE, problem, where=SITE_FILE, fix=fix)
    check_models_for_pacs_results(scenario, site)
    with closing(site.open_store()) as store:
        source = make_source_for_stored_studies(scenario.data.source, store, name)
    return replace(scenario, data=replace(scenario.data, source=source))


def check_models_for_pacs_results(scenario: Scenario, site: Site) -> None:
    """Raise E640 if PACS results are enabled but the federation saves no complete models."""
    if site.config.pacs and site.config.pacs.answers and scenario.models != "all":
        problem = "PACS results need complete models, but the federation saves none"
        fix = "ask the organiser for models: all, or remove pacs.answers"
        raise UsageError(codes.INVALID_SITE, problem, where=SITE_FILE, fix=fix)


def list_received_studies(
    scenario: Scenario,
    site: Site,
    name: str,
    series: Sequence[LabelledSeries] | None = None,
    *,
    keep: bool = True,
) -> StudySnapshot:
    """List a twin's received series and split them into training, validation and test sets.

    Unusable data give an empty result with a note instead of an error, because usable studies may
    still arrive.

    Args:
        scenario: the result of `use_received_studies`
        series: the series to use. The default is all series that the twin may currently train on.
        keep: whether to save the split, see `split_patients`

    Raises:
        P2pftlError: E509 if the disk is full, E502 if a record is damaged
    """
    source = scenario.data.source
    if series is None:
        with closing(site.open_store()) as store:
            series = select_series(
                store,
                name,
                by_mask=source.has_masks,
                needs_patient_ids=needs_patient_ids(site, name, scenario),
                is_private=scenario.releases_private_statistics,
            )
        seal = DecisionStore(site.folder, site.experiment).read_cohort_seal()
        if sealed := get_sealed_data_hashes(seal, name):
            series = [one for one in series if one.digest in sealed]
    empty = Catalogue((), get_declared_classes(source), synthetic=False, unit="HU")
    if not series:
        return StudySnapshot(empty, NO_SAMPLES)
    try:
        series, notes = _limit_series(series, scenario, site.config.twins[name].max_samples)
        catalogue, more = _list_valid_series(scenario, name, series)
        shard = split_patients(site, scenario, catalogue, keep=keep)
        by_image = not protects_patients(scenario, catalogue)
        catalogue, shard = drop_excluded_samples(site, catalogue, shard, by_image=by_image)
        return StudySnapshot(catalogue, shard, (*notes, *more, *catalogue.notes))
    except DataError as error:
        if error.code == codes.DISK_FULL:
            raise
        if error.code == codes.TOO_FEW_PATIENTS:
            return StudySnapshot(
                empty, NO_SAMPLES, ("too few labelled patients so far to train on",)
            )
        note = f"the received studies cannot be used so far: {error.code} {error.problem}"
        return StudySnapshot(empty, NO_SAMPLES, (note,))


def _list_valid_series(
    scenario: Scenario, name: str, series: Sequence[LabelledSeries]
) -> tuple[Catalogue, tuple[str, ...]]:
    """Build a catalogue that skips series with invalid labels, with notes that count them."""
    try:
        catalogue = list_series(scenario.data.source, name, series, scenario.seed)
        scenario.task.check_data(catalogue)
    except DataError as error:
        odd = find_series_with_bad_labels(scenario.data.source, series, error.code)
        if not 0 < len(odd) < len(series):
            raise
        sound = [one for one in series if one not in odd]
        catalogue, notes = _list_valid_series(scenario, name, sound)
        note = f"{len(odd)} series left out for their labels: {error.code} {error.problem}"
        return catalogue, (note, *notes)
    return catalogue, ()


def _limit_series(
    series: Sequence[LabelledSeries], scenario: Scenario, max_samples: int
) -> tuple[Sequence[LabelledSeries], tuple[str, ...]]:
    """Keep the newest series up to `max_samples`, and return a note if any are left out.

    Peers refuse a twin that claims more samples than its card declares. A private release has no
    such claim, so there the limit applies to each patient. With a common limit, one long study
    would push other patients out, and change the release by more than the noise is calibrated for.
    """
    source = scenario.data.source
    is_private = scenario.releases_private_statistics
    totals: Counter[str] = Counter()
    kept = []
    for one in series:
        scope = remove_issuer_suffix(one.patient) if is_private else ""
        is_newest = scope not in totals
        totals[scope] += 1 if source.has_masks or source.volume_slices else one.images
        if is_newest or totals[scope] <= max_samples:
            kept.append(one)
    if len(kept) == len(series):
        return kept, ()
    limit = f"{max_samples:,} samples"
    if is_private:
        limit += " of each patient"
    return kept, (f"uses only its newest {limit}; raise max_samples, and send a new card",)


@dataclass(frozen=True)
class PacsTwinFactory:
    """Builds a twin that starts without data and reads studies from the site's DICOM store.

    The factory is called in the twin's process.

    Attributes:
        factory: participant factory that uses the site's ledger and a scenario from
            `use_received_studies`
        site: the site. Its private keys must not be loaded yet, because this object is sent between
            processes.
    """

    factory: ParticipantFactory
    site: Site

    def __call__(self, name: str) -> Twin:
        scenario = self.factory.scenario
        twin = self._make_factory(name, NO_SAMPLES)(name)
        assert isinstance(twin, Twin)
        ledger = twin.ledger
        assert isinstance(ledger, TwinLedger)

        def read(series: Sequence[LabelledSeries]) -> StudySnapshot:
            studies = list_received_studies(scenario, self.site, name, series)
            factory = self._make_factory(name, studies.shard)
            factory = replace(factory, identities=studies.catalogue.map_identities())
            try:
                cohorts = factory.read_cohorts(name)
            except DataError as error:  # a patient was withdrawn just now, so the index has changed
                if error.code == codes.DISK_FULL:
                    raise
                return replace(read(()), notes=(f"its studies cannot be read: {error.code}",))
            ledger.track_samples(studies.catalogue, studies.shard)
            return replace(
                studies, cohorts=cohorts, description=factory.describe_twin(name, cohorts)
            )

        is_private = scenario.releases_private_statistics
        batch_patients = 0
        if is_private:
            batch_patients = self.site.config.limits.batch_patients
        elif scenario.sends_statistics_once and scenario.secure_aggregation:
            batch_patients = 1  # a sum without noise needs no seal, but waits for a pull too
        store = self.site.open_store()
        link = LiveScannerLink(
            name,
            store,
            read,
            1 if is_private else scenario.live.new_studies or 1,
            by_mask=scenario.data.source.has_masks,
            needs_patient_ids=needs_patient_ids(self.site, name, scenario),
            is_private=is_private,
            batch_patients=batch_patients,
        )
        twin.change_data(link, twin.description)
        # A twin has no `close`: it lives as long as its actor, or until a new one replaces it.
        weakref.finalize(link, store.close)
        return twin

    def _make_factory(self, name: str, shard: Shard) -> ParticipantFactory:
        return replace(copy(self.factory), shards={name: shard})  # a copy has nothing cached
