"""List a data source that holds all data of a simulation.

A source lists its rows in one way, wherever it is used. The steps here do not suit a live site:
it may lack a class, its privacy ledger would keep merged patients merged for good, and a list of
its faulty files would outlive the withdrawal of a patient.
"""

from collections.abc import Mapping
from dataclasses import replace

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Catalogue, DataSource, SiteSource
from p2pftl.data.sources.copy_groups import merge_near_copies


def list_whole_study(
    source: DataSource, scanners: Mapping[str, AcquisitionSettings], seed: int
) -> Catalogue:
    """List and check the samples, merge near copies, and save the list of the faulty files.

    Raises:
        DataError: E302 for fewer than two classes, E333 for a target without values, and the
            errors of the source
    """
    catalogue = merge_near_copies(source.list_samples(scanners, seed))
    if not isinstance(source, SiteSource):
        return catalogue
    if not catalogue.objection:  # it refuses the study later, and may explain a missing class
        _check_labels(source, catalogue)
    saved = source.open_cache().save_fault_list(catalogue.faults) if catalogue.faults else None
    return replace(catalogue, fault_list=saved)


def _check_labels(source: SiteSource, catalogue: Catalogue) -> None:
    where = source.data_path or "data"
    present = source.find_present_classes(catalogue.samples)
    if empty := [name for number, name in enumerate(source.targets) if number not in present]:
        problem = f"column {empty[0]} has no value in any line of the manifest"
        fix = "fill the column, or remove it from the targets"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    if len(present) < 2 and not (source.targets or source.has_masks or source.has_boxes):
        problem = f"the data have {len(present)} class(es) with images; at least 2 are needed"
        raise DataError(codes.TOO_FEW_CLASSES, problem, where=where, fix="add a class")
