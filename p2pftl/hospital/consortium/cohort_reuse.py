"""Give an experiment the cohort of an earlier one (`p2pftl site reuse`)."""

from contextlib import closing

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.data.dicom.folder import DicomSource
from p2pftl.hospital.consortium.experiments import SiteExperiment, find_experiment
from p2pftl.hospital.data_locations import reuse_data_locations
from p2pftl.hospital.pacs.reuse import reuse_received_studies
from p2pftl.hospital.pacs.training_data import check_source


def reuse_cohort(earlier: str, target: SiteExperiment) -> list[str]:
    """Let a new experiment use the patient data that an earlier experiment used at this site.

    `earlier` is the name of the earlier experiment.

    Returns:
        Notes for the operator.

    Raises:
        P2pftlError: E613 if there is nothing to reuse, or any error of `find_experiment` or
            `reuse_received_studies`
    """
    site = target.site
    terms = find_experiment(site, earlier).terms
    if terms == target.terms:
        problem = f"{earlier} cannot reuse its own cohort"
        fix = "name the new experiment with --experiment"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    locations = reuse_data_locations(site, terms, target.terms)
    key = terms.experiment_key
    fix = "name the experiment that used the data"
    if any(twin.learns_from_scanner for twin in site.config.twins.values()):
        with closing(site.open_store()) as store:
            sql = "SELECT experiment FROM selections UNION SELECT experiment FROM labels"
            owners = {row[0] for row in store.query(sql)}
            if key in owners:
                source = target.load_source()
                check_source(source)
                assert isinstance(source, DicomSource)
                return reuse_received_studies(store, key, source)
    if not locations:
        problem = f"{earlier} has no stored studies, and used none of the data in site.yaml"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    return []
