"""Find the experiment that an operator's command refers to, which may be only proposed."""

from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, fields, replace

from pydantic import ValidationError

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import DataSource
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.volumes import Volumes
from p2pftl.hospital.admission import find_run_folder
from p2pftl.hospital.data_locations import list_data_locations
from p2pftl.hospital.membership.consent import list_consents
from p2pftl.hospital.membership.decisions import DecisionStore
from p2pftl.hospital.membership.federation_file import (
    FEDERATION_SUFFIX,
    FederationFile,
    Terms,
    read_federation,
)
from p2pftl.hospital.membership.proposals import PROPOSALS_FOLDER, ProposalStore
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.pacs.intake.rules import IntakeRules
from p2pftl.hospital.pacs.training_data import select_series
from p2pftl.hospital.site_plan import reload_data_source
from p2pftl.scenario.parsing.validation import parse_dataclass

# Until training starts, labelled volumes are selected and labelled like slices.
_COHORT_SOURCES: dict[str, type] = {"dicom": Dicom, "labelled_volumes": Dicom, "volumes": Volumes}
_COHORT_KEYS = ("classes", "targets", *(key.name for key in fields(IntakeRules)))


@dataclass(frozen=True)
class SiteExperiment:
    """A federated experiment that a hospital has joined or has been invited to.

    Attributes:
        site: the site, whose store shows this experiment
        proposal: the federation file if the operator has not approved it, else None
    """

    site: Site
    terms: Terms
    proposal: FederationFile | None = None

    @classmethod
    def from_terms(
        cls, site: Site, terms: Terms, proposal: FederationFile | None = None
    ) -> SiteExperiment:
        """Create a site's view of the experiment that the given terms describe."""
        return cls(replace(site, experiment=terms.experiment_key), terms, proposal)

    @property
    def is_declined(self) -> bool:
        return DecisionStore(self.site.folder, self.terms.experiment_key).is_declined

    def load_source(self) -> DataSource:
        """Load the experiment's settings for selecting and labelling studies.

        No code of a proposal runs.

        Raises:
            P2pftlError: E641 for a proposal without a valid built-in DICOM source, or any error of
                `reload_data_source`
        """
        if self.proposal is None:
            return reload_data_source(find_run_folder(self.site, self.terms))
        try:
            data = self.proposal.scenario.value["data"]
            values = {key: data[key] for key in _COHORT_KEYS if key in data} | {"path": "."}
            source: DataSource = parse_dataclass(_COHORT_SOURCES[data["use"]], values, None)
        except KeyError, TypeError, ValidationError:
            problem = f"{self.terms.name} has no valid data source of {', '.join(_COHORT_SOURCES)}"
            fix = "other sources are loaded only after p2pftl site approve"
            raise UsageError(codes.INVALID_FEDERATION, problem, fix=fix) from None
        return source

    def describe_cohort(self) -> Iterator[str]:
        """Describe which data each of the site's twins has for this experiment, one line each."""
        locations = list_data_locations(self.site)
        for name, twin in self.site.config.twins.items():
            if name in locations:
                yield f"{name} reads {locations[name]}"
            elif twin.scanner:
                with closing(self.site.open_store()) as store:
                    series = select_series(store, name, by_mask=False)
                    series += select_series(store, name, by_mask=True)
                patients = format_count(len({one.patient for one in series}), "labelled patient")
                yield f"{name} has {patients} for {self.terms.name}"


def list_joined_experiments(site: Site) -> list[SiteExperiment]:
    """Return the experiments that the operator has consented to, oldest first."""
    return [SiteExperiment.from_terms(site, consent.terms) for consent in list_consents(site)]


def find_experiment(site: Site, name: str | None) -> SiteExperiment:
    """Look up one of a site's joined or proposed experiments by name.

    Without a name, this is the experiment that was joined last, unless another one is proposed.

    The name of the run folder (NAME-ID) is accepted too.

    Raises:
        UsageError: E643 if the site has joined none, E613 unless exactly one experiment fits
    """
    joined = list_joined_experiments(site)
    if not joined:
        problem = f"{site.config.name} has not joined a federation"
        fix = "p2pftl site check NAME.federation joins one"
        raise UsageError(codes.NO_CONSENT, problem, fix=fix)
    proposals = ProposalStore(site.folder, joined[-1].terms)
    pending = None
    if proposals.is_pending():
        _, path = proposals.extract_federation_file()
        pending = read_federation(path).terms
    if name is None and pending in (None, joined[-1].terms):
        return joined[-1]
    # A replaced proposal is listed too, so that the cohort that was pulled for it can be reused.
    known = {one.terms.experiment_key: one for one in joined}
    for path in sorted((site.folder / PROPOSALS_FOLDER).glob(f"*{FEDERATION_SUFFIX}")):
        with suppress(UsageError):  # a file from before an upgrade can no longer be read
            file = read_federation(path)
            proposed = SiteExperiment.from_terms(site, file.terms, file)
            known.setdefault(file.terms.experiment_key, proposed)
    found = [one for one in known.values() if name in (one.terms.name, one.terms.folder_name)]
    if len(found) == 1:
        return found[0]
    problem = f"this site knows {format_count(len(found), 'experiment')} called {name}"
    if name is None and pending:
        is_new = known[pending.experiment_key].proposal is not None
        kind = "a further experiment" if is_new else f"a prolongation of {pending.name}"
        problem = f"{kind} is proposed, so --experiment must say which experiment is meant"
    choices = [_format_choice(one, pending) for one in found or known.values()]
    raise UsageError(codes.INVALID_OPTIONS, problem, fix=f"choose from {', '.join(choices)}")


def _format_choice(experiment: SiteExperiment, pending: Terms | None) -> str:
    name = experiment.terms.folder_name
    if experiment.is_declined:
        return f"{name} (declined)"
    if experiment.proposal is None:
        return name
    return f"{name} (proposed)" if experiment.terms == pending else f"{name} (replaced)"


def select_experiment(site: Site, name: str | None = None) -> Site:
    """Return the site, set up to access the stored studies of one experiment.

    Without a name, this is the experiment that was joined last.
    """
    if name is not None:
        return find_experiment(site, name).site
    joined = list_joined_experiments(site)
    return joined[-1].site if joined else site
