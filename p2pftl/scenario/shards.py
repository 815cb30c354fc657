"""List the data of a simulation, and divide them among the twins."""

from collections.abc import Mapping
from dataclasses import replace

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Catalogue, Shard
from p2pftl.data.holdout.labelled_patients import limit_labelled_patients
from p2pftl.data.holdout.private_shards import draw_shards_independently
from p2pftl.data.holdout.shards import split_into_shards
from p2pftl.data.holdout.stated_places import separate_by_stated_place
from p2pftl.data.sources.domains import make_twin_shards, read_patients_alone
from p2pftl.data.sources.listing import NO_PATIENTS_NAMED
from p2pftl.data.sources.whole_study import list_whole_study
from p2pftl.scenario.schema import Scenario


def list_scenario_samples(
    scenario: Scenario, scanners: Mapping[str, AcquisitionSettings]
) -> Catalogue:
    """List a scenario's samples. With `privacy`, the files of each patient are read alone."""
    source = scenario.data.source
    if scenario.treats_patients_alone:
        source = read_patients_alone(source)
    catalogue = list_whole_study(source, scanners, scenario.data_seed)
    if not scenario.treats_patients_alone:  # otherwise no patients were merged
        unit = "volumes" if source.has_volumes else "images"
        catalogue = separate_by_stated_place(catalogue, scenario.data.split, unit)
    return replace(catalogue, has_background=source.has_boxes)


def declare_images_as_patients(catalogue: Catalogue) -> Catalogue:
    """Apply `data.one_image_per_patient`. Copies of an image remain one patient.

    Raises:
        DataError: E306 if the images are in blocks or split groups, which would be counted as
            patients
    """
    where = "data.one_image_per_patient"
    if catalogue.group not in ("image", "patient"):
        problem = (
            f"each patient is declared to have one image, but the data have {catalogue.group}s"
        )
        raise DataError(codes.PATIENT_IDENTITY, problem, where=where, fix="remove this key")
    if catalogue.group == "image" and catalogue.has_split_groups:
        problem = (
            "each patient is declared to have one image, but images are grouped by their folder"
            " or by the column split_group"
        )
        fix = "remove this key, or name the patients in the column patient"
        raise DataError(codes.PATIENT_IDENTITY, problem, where=where, fix=fix)
    notes = tuple(note for note in catalogue.notes if NO_PATIENTS_NAMED not in note)
    return replace(catalogue, group="patient", notes=notes)


def divide_among_twins(
    scenario: Scenario, catalogue: Catalogue, scanners: Mapping[str, AcquisitionSettings]
) -> dict[str, Shard]:
    """Divide the result of `list_scenario_samples` among the twins, the keys of `scanners`.

    Raises:
        DataError: the catalogue's objection, E165 for a split that privacy does not cover, and
            the errors of `make_twin_shards`
    """
    if catalogue.objection:
        raise catalogue.objection
    data = scenario.data
    settings = tuple(scanners), data.split, data.test, data.validation, scenario.data_seed
    is_alone = scenario.treats_patients_alone and not catalogue.synthetic
    divide = draw_shards_independently if is_alone else split_into_shards
    shards = make_twin_shards(
        data.source, catalogue, *settings, data.left_out_sites, data.test_fold, divide
    )
    if data.labelled_patients:
        of_twins = {name: shards[name] for name in scanners}
        shards |= limit_labelled_patients(
            of_twins, catalogue, data.labelled_patients, data.validation, scenario.data_seed
        )
    return shards
