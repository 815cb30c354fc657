"""Read labelled data with a model's preprocessing, and match the classes by name."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import join_names
from p2pftl.data.bags import Bags, Rows, Unit, encode_keys_as_integers
from p2pftl.data.class_names import simplify_spelling
from p2pftl.data.cohort import (
    Catalogue,
    DataSource,
    Sample,
    SiteSource,
    attach_bags,
    list_bags,
)
from p2pftl.data.columns import Columns
from p2pftl.data.dicom.folder import DicomSource
from p2pftl.data.sources.boxes import CocoBoxes, DicomBoxes
from p2pftl.data.sources.copy_groups import merge_near_copies
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.npz import Npz
from p2pftl.data.sources.volume_boxes import VolumeBoxes
from p2pftl.data.sources.volumes import Volumes
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.data.volumes.mask_style import list_label_values
from p2pftl.data.volumes.picture_masks import list_written_labels
from p2pftl.data.volumes.scales import HU
from p2pftl.experiments.inference.trained_model import TrainedModel
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.experiments.runner.run_folder import SCENARIO_FILE
from p2pftl.experiments.validation.recognised_source import detect_data_source
from p2pftl.learning.model_card import (
    InputPreprocessingInfo,
    adapt_input_to_dicom,
    get_series_choice,
    get_window,
    is_read_in_colour,
)
from p2pftl.reporting.results.event_log import EVENTS_FILE
from p2pftl.scenario.federation import Federation, build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.shards import declare_images_as_patients


@dataclass(frozen=True)
class LabelledData:
    """The samples on which a model is evaluated.

    Attributes:
        selection: description of the selected part of the catalogue; "" if all samples are used

    Raises:
        DataError: E346 if the data do not match the model's inputs or classes
    """

    model: TrainedModel
    source: DataSource
    catalogue: Catalogue
    columns: Columns
    samples: Sequence[Sample]
    selection: str = ""

    def __post_init__(self) -> None:
        images = _get_preprocessing(self.model, self.source)
        catalogue = self.catalogue
        own = self.model.data.classes
        theirs = catalogue.classes
        found = catalogue.input_facts.get("scale", HU) if catalogue.unit == "HU" else "grey"
        wanted = images.get("scale", HU) if images["unit"] == "HU" else "grey"
        if catalogue.classes_by_twin:
            raise _refuse(
                "the data span several domains (data sets with their own classes)",
                "give the data of a single domain",
            )
        if found != wanted:
            problem = f"the images have {found} values, and the model takes {wanted} values"
            fix = "give files of the kind that the model was trained on"
            if self.model.task.is_detector and wanted == "grey":
                fix += ", or train with data.hu_window if the pictures show CT"
            raise _refuse(problem, fix)
        if self.model.is_classifier:
            fits = bool((self.labels >= 0).all())
        elif isinstance(self.source, DicomBoxes | VolumeBoxes):  # one class, which has no name
            fits = len(own) == len(theirs)
        else:
            first = int(self.source.has_boxes)  # each source has its own name for the background
            fits = _simplify(theirs[first:]) == _simplify(own[first:])
        if not fits:
            problem = f"the data have {join_names(theirs)}, but the model has {join_names(own)}"
            raise _refuse(problem, "name the labels as the model does, and leave out the others")
        named = [*self.columns.covariates, *self.columns.subgroups]
        sample = self.samples[0]
        if named and not (sample.covariates or sample.subgroups):
            raise _refuse(
                f"required columns are missing: no table of labels gives {join_names(named)}",
                "give such a table",
            )
        self.model.task.check_data(catalogue)

    @cached_property
    def bags(self) -> Bags | None:
        return list_bags(self.samples, self.model.pooling)

    @property
    def prediction_unit(self) -> Unit:
        """What one scored prediction covers, such as "image" or "study"."""
        return self.bags.unit if self.bags else "image"

    @cached_property
    def scored_samples(self) -> Sequence[Sample]:
        """The samples to score. Images that are labelled together count as one sample."""
        return [self.samples[row] for row in self.bags.first_rows] if self.bags else self.samples

    @cached_property
    def patients(self) -> Rows:
        """The patient index of each scored sample."""
        return encode_keys_as_integers(case.patient for case in self.scored_samples)

    @cached_property
    def labels(self) -> Rows:
        """The model's class index for each case, [cases], or -1 for an unknown class."""
        own = self.model.data.classes
        numbers = {name: k for names in (_simplify(own), own) for k, name in enumerate(names)}
        found = [
            numbers.get(name, numbers.get(simplify_spelling(name), -1))
            for name in self.catalogue.classes
        ]
        return np.array([found[case.label] for case in self.scored_samples], np.int64)

    def read(self, samples: Sequence[Sample]) -> Any:
        """Read samples into a cohort with the model's window and pooling settings."""
        images = _get_preprocessing(self.model, self.source)
        cohort: Any = self.source.read(samples)
        if images["window"]:
            cohort = replace(cohort, window=get_window(images))
        if isinstance(cohort, VolumeCohort):
            return replace(cohort, nested=images.get("nested", {}))
        return attach_bags(cohort, samples, self.model.pooling)


def list_labelled_data(
    model: TrainedModel, path: Path, scratch: Path, subgroups: tuple[str, ...]
) -> LabelledData:
    """List the labelled samples at `path`. See `evaluate_model` for the accepted paths.

    Args:
        scratch: private temporary folder, which must exist while the data are read

    Raises:
        P2pftlError: E346 if the data do not fit the model; also the errors of the data source
    """
    is_run = (path / SCENARIO_FILE).is_file() and (path / EVENTS_FILE).is_file()
    scenario = None
    if is_run or path.suffix.lower() in (".yaml", ".yml"):
        scenario = restore_plan(path).scenario if is_run else load_scenario(path)
        subgroups = subgroups or scenario.evaluate.subgroups
    columns = Columns(model.data.model.covariates, subgroups)
    # Synthetic images exist only after they have been assigned to twins.
    if scenario and (is_run or not isinstance(scenario.data.source, SiteSource)):
        made = _prepare_federation(model, scenario, columns)
        source = made.scenario.data.source
        catalogue = made.catalogue
        if is_run:
            return LabelledData(
                model, source, catalogue, columns, made.test_samples, "the run's test set"
            )
        shards = made.acquired_shards.values()
        samples = [sample for shard in shards for sample in (*shard.train, *shard.validation)]
        samples += [*made.test_samples, *made.left_out_samples]
    else:
        notes: list[str] = []
        if scenario:
            source = scenario.data.source
        else:
            source, notes = detect_data_source(model, path, scratch)
        source = _declare_classes(model, _apply_preprocessing(model, source), columns)
        catalogue = merge_near_copies(source.list_samples({}, 0))
        if scenario and scenario.data.one_image_per_patient:
            catalogue = declare_images_as_patients(catalogue)
        catalogue = replace(catalogue, notes=(*notes, *catalogue.notes))
        samples = [*catalogue.samples]
    # If the data define a test split, evaluate only on that split.
    marked = [sample for sample in samples if sample.split == "test"]
    if 0 < len(marked) < len(samples):
        return LabelledData(
            model, source, catalogue, columns, marked, "the part that is marked as test"
        )
    return LabelledData(model, source, catalogue, columns, samples)


def _prepare_federation(model: TrainedModel, scenario: Scenario, columns: Columns) -> Federation:
    data = replace(scenario.data, source=_apply_preprocessing(model, scenario.data.source))
    network = replace(scenario.model, covariates=dict(columns.covariates))
    section = replace(scenario.evaluate, subgroups=columns.subgroups)
    federation = build_federation(replace(scenario, data=data, model=network, evaluate=section))
    return federation.prepare_data()


def _get_preprocessing(model: TrainedModel, source: DataSource) -> InputPreprocessingInfo:
    images = model.card["input"]
    return adapt_input_to_dicom(images) if isinstance(source, DicomSource) else images


def _apply_preprocessing(model: TrainedModel, source: Any) -> DataSource:
    """Return the data source with the preprocessing settings from the model card."""
    images = _get_preprocessing(model, source)
    keys = {key: images.get(key) for key in ("window", "spacing", "slices", "stretch")}
    size = images.get("read_size") or images["size"]
    keys["size"] = size
    keys["colour"] = is_read_in_colour(images)
    if (
        source.is_grey
        and (deep := images["deep_range"])
        and tuple(deep) != Images().value_range_16bit
    ):
        keys["window"] = (deep[0] + deep[1]) / 2, deep[1] - deep[0]
    if isinstance(source, DicomSource):  # a hospital may name its series and kernels differently
        keys["assume_hu"] = images.get("assume_hu")
        keys["kernels"] = images.get("kernels", {}) | source.kernels
        if images.get("series") and not source.series:
            keys["series"] = get_series_choice(images)
    changes = {
        field.name: tuple(value) if isinstance(value, list) else value
        for field in fields(source)
        if (value := keys.get(field.name)) is not None
    }
    adapted: DataSource = replace(source, **changes)
    _check_kind(model, adapted, size)
    return adapted


def _check_kind(model: TrainedModel, source: DataSource, size: int | None) -> None:
    if source.has_masks:
        kind = "masks"
    elif source.has_boxes:
        kind = "boxes"
    else:
        kind = "targets" if source.targets else "labels"
        if source.volume_slices:
            kind = f"volume_{kind}"
    fix = "give data of the kind that the model was trained on"
    if kind not in model.task.data_kinds:
        found = kind.removeprefix("volume_")
        wanted = model.task.data_kinds[0]
        raise _refuse(
            f"wrong kind of annotation: the data have {found}, and the model needs {wanted}", fix
        )
    shape = source.volume_slices, source.size
    if not source.has_masks and shape != (own := (model.card["input"]["slices"] or 0, size)):
        found, taken = (f"{k or 1} x {side} x {side}" for k, side in (shape, own))
        raise _refuse(
            f"wrong image size: the data give {found} pixels, and the model takes {taken}", fix
        )


def _declare_classes(model: TrainedModel, source: Any, columns: Columns) -> DataSource:
    """Configure a data source with the model's classes, even those that the data lack."""
    names = model.data.classes
    keys: dict[str, object] = {}
    if isinstance(source, Volumes):
        given = dict(zip(_simplify([*source.structures]), source.structures.values(), strict=True))
        if source.pictures:
            given = _match_picture_labels(model, source.structures) | given
        complete = _simplify(source.complete)
        keys = {
            "structures": {n: given.get(simplify_spelling(n), _match_name(n)) for n in names},
            "complete": tuple(name for name in names if simplify_spelling(name) in complete),
        }
    elif isinstance(source, CocoBoxes):
        keys["classes"] = names[1:]
    elif isinstance(source, Npz):  # its labels are numbers, so names must keep their order
        keys = {}
    elif source.targets:
        keys["targets"] = names
    elif not source.get_declared_classes():
        keys[source.classes_key] = names
    declared: DataSource = replace(source, columns=columns, **keys)
    return declared


def _match_picture_labels(model: TrainedModel, found: Mapping[str, str]) -> dict[str, str]:
    """Return the pattern of each structure that the model knows by its label in a mask picture.

    Raises:
        DataError: E346 if the masks have labels, but none of the model's
    """
    names = _simplify(model.data.classes)
    labels = list_written_labels(found.values())
    if not labels or {*names} <= {*_simplify([*found])}:
        return {}
    if len(names) == len(found) == 1:  # binary masks use 1 or 255
        return {names[0]: "|".join(labels)}
    style = model.card["input"].get("masks", {})
    form = "#{:06x}" if style.get("colours") else "{}"
    values = list_label_values(style, model.data.classes, is_picture=True)[1:]
    patterns = [*map(form.format, values)]
    if {*patterns}.isdisjoint(labels):
        problem = f"the masks have the labels {join_names(labels)}, not {join_names(patterns)}"
        raise _refuse(problem, "give a scenario whose data.structures match them to the model's")
    return dict(zip(names, patterns, strict=True))


def _match_name(structure: str) -> str:
    """Return a case-insensitive regular expression for a structure's name.

    `p2pftl new` names the mask value 1 "label 1", so that prefix is removed.
    """
    return "(?i)" + re.escape(re.sub(r"^label (?=\d+$)", "", structure))


def _simplify(names: Sequence[str]) -> list[str]:
    return [*map(simplify_spelling, names)]


def _refuse(problem: str, fix: str) -> DataError:
    return DataError(codes.DATA_UNFIT_FOR_MODEL, problem, where="data", fix=fix)
