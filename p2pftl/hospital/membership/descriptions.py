"""Describe the data that a scenario reads and the network it builds, for the federation terms.

Each site recomputes these texts and compares them with the organiser's summary. They must
therefore contain no paths, and rewording them invalidates existing federation files. Names chosen
by the organiser are quoted.
"""

import json
from collections.abc import Collection, Iterable, Mapping

from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.core.utils.terminal_text import quote_text
from p2pftl.data.cohort import DataSource
from p2pftl.data.sources.boxes import CocoBoxes, DicomBoxes
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.data.sources.npz import Npz
from p2pftl.data.sources.volume_boxes import VolumeBoxes
from p2pftl.data.sources.volumes import Volumes
from p2pftl.learning.config import CustomModelSpec, PretrainedSpec
from p2pftl.learning.distillation.extension import strip_extra_layout
from p2pftl.scenario.federation import Federation
from p2pftl.scenario.parsing.validation import PATH_KEYS, refers_to_file_or_folder
from p2pftl.scenario.plan import Plan
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_sections

_DICOM_LABELS = {
    None: "the column label of your table, or else your boxes",
    "manifest": "the column label of your table",
    "boxes": "whether an image has one of your boxes",
    "manufacturer": "the DICOM attribute Manufacturer",
    "kernel": "the DICOM attribute ConvolutionKernel",
    "kernel_group": "the DICOM attribute ConvolutionKernel",
}
_TABLE = "a table's columns file, patient, split, site and scanner"
_HEADERS = "DICOM headers (patient ID, UIDs, geometry, scanner, protocol)"
_ORDERING_DATA: dict[type, str] = {
    Images: f"names of files and folders; {_TABLE}",
    Dicom: f"{_HEADERS}; {_TABLE}, or its DICOM IDs",
    LabelledVolumes: f"NIfTI or {_HEADERS}; {_TABLE}",
    Volumes: (
        f"NIfTI or {_HEADERS}; names of files, folders and arrays; a table's columns image, mask,"
        " patient, site, split, structures, mask_values and undrawn"
    ),
    DicomBoxes: _HEADERS,
    VolumeBoxes: f"NIfTI or {_HEADERS}; {_TABLE}",
    CocoBoxes: f"names of files and folders; the images in your annotation files; {_TABLE}",
    Npz: "the names of your arrays",
}
# Other rows of the consent form show these keys. All remaining keys are listed, so that a newly
# added key cannot be overlooked.
_SHOWN_ELSEWHERE = frozenset(
    {*PATH_KEYS, "use", "backbone", "weights", "sha256", "config_sha256", "revision"}
)


def describe_data(federation: Federation) -> tuple[str, ...]:
    """Return lines that describe which of a site's data are read, and the `data` settings."""
    source = federation.scenario.data.source
    names = _join(federation.catalogue.classes)
    lines = [f"learns from the pixels and {_describe_labels(source, names)}"]
    columns = federation.scenario.columns
    if columns.covariates:
        lines.append(f"also learns from these columns of your table: {_join(columns.covariates)}")
    if columns.subgroups:
        lines.append(f"for your own report only, the columns: {_join(columns.subgroups)}")
    if ordering := _ORDERING_DATA.get(type(source)):
        lines.append(f"to choose, group and split the images: {ordering}")
    keys = dump_sections(federation.scenario, ["data"])["data"]
    settings = _list_settings(keys, ("split", "folds", "fold", "per_patient", "classes", "targets"))
    return (*lines, f"data {quote_text(get_policy_name(source))}: {settings}")


def describe_network(plan: Plan) -> tuple[str, ...]:
    """Return the architecture and size of the network that was built, and its settings."""
    scenario = plan.scenario
    layout = strip_extra_layout(plan.layout)
    facts = [_describe_architecture(scenario), f"{layout.size + layout.frozen:,} parameters"]
    is_tasks_own = bool(scenario.task.describe_network())
    shapes = dict(zip(layout.names, layout.shapes, strict=True))
    head = [shapes[name] for name in layout.names_in_groups(layout.depth - 1)]
    if not is_tasks_own and (widths := [shape[1] for shape in head if len(shape) > 1]):
        facts.append(f"an embedding of {widths[0]:,} numbers")
    sections = dump_sections(scenario, ["model", "task"])
    if isinstance(scenario.model, CustomModelSpec):
        for key in json.loads(scenario.model.arguments):  # the consent shows them with their hash
            del sections["model"][key]
    elif is_tasks_own and not scenario.builds_on_backbone:
        del sections["model"]
    for key in sections:  # a file has another path at each site
        sections[key] = {
            n: v for n, v in sections[key].items() if not refers_to_file_or_folder(n, str(v))
        }
    settings = {key: _list_settings(section) for key, section in sections.items()}
    return (", ".join(facts), *(f"{key}: {text}" for key, text in settings.items() if text))


def is_backbone_shared(plan: Plan, shared: Iterable[str]) -> bool:
    """Return whether the tensors `shared` include any of the network's layers before its head."""
    layout = strip_extra_layout(plan.layout)
    return not {*layout.names}.isdisjoint({*shared} - {*layout.names_in_groups(layout.depth - 1)})


def _describe_labels(source: DataSource, names: str) -> str:
    match source:
        case Npz():
            return f"your arrays of labels, which it calls {names}"
        case Images() | Dicom() | LabelledVolumes() if source.targets:
            return f"these columns of your table: {names}"
        case Images():
            return f"the column label of your table, or else the names of your folders: {names}"
        case Dicom():
            return f"{_DICOM_LABELS[source.label]}: {names}"
        case LabelledVolumes():
            return f"{_DICOM_LABELS['manifest']}: {names}"
        case Volumes():
            patterns = _format_value([*source.structures.values()])
            return f"your masks whose names match {patterns}, which it calls {names}"
        case DicomBoxes():
            return "all boxes in your table of boxes or Pascal VOC files"
        case VolumeBoxes():
            return "the column lesions of your table"
        case CocoBoxes():
            return f"your boxes of the categories {_join(source.classes)}"
    return f"whatever the code of this data source reads, which it calls {names}"


def _describe_architecture(scenario: Scenario) -> str:
    """Describe the architecture from its configuration, since `model.use` can be any name."""
    model = scenario.model
    if isinstance(model, CustomModelSpec):
        return quote_text(model.backbone)
    if not isinstance(model, PretrainedSpec):
        return f"built-in {scenario.network_description}"
    if model.is_torchvision:
        return f"torchvision's {model.backbone}"
    config = json.loads(model.architecture)
    if "pretrained_cfg" in config:
        library = "timm"
        name = config.get("architecture")
        keys = ["model_args", "global_pool"]
    else:
        library = "transformers"
        name = config.get("model_type")
        keys = ["depths", "num_hidden_layers", "hidden_size", "hidden_sizes", "patch_size"]
        config = config.get("vision_config") or config
    settings = _list_settings({key: config.get(key) for key in keys})
    description = f"{quote_text(str(name))} of {library}"
    if settings:
        description += f" ({settings})"
    return description


def _list_settings(section: Mapping[str, object], left_out: Collection[str] = ()) -> str:
    return ", ".join(
        f"{key} {_format_value(value)}"
        for key, value in section.items()
        if not (key in _SHOWN_ELSEWHERE or key in left_out or value in (None, [], {}))
    )


def _format_value(value: object) -> str:
    if isinstance(value, Mapping):
        parts = (f"{quote_text(key)}: {_format_value(part)}" for key, part in value.items())
        return f"{{{', '.join(parts)}}}"
    if isinstance(value, list):
        return f"[{_join(value)}]"
    return quote_text(value) if isinstance(value, str) else json.dumps(value, default=str)


def _join(values: Iterable[object]) -> str:
    return ", ".join(map(_format_value, values))
