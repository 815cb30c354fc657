"""Show what `p2pftl new` has understood, and refuse a study that cannot be what the user means."""

import re
import shlex
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count, join_names
from p2pftl.data.cohort import Catalogue, DataSource, Sample, Shard
from p2pftl.data.findings import classify_note
from p2pftl.data.sources.boxes import BoxSample
from p2pftl.data.sources.listing import NO_PATIENTS_NAMED, SPLIT_GROUPS
from p2pftl.data.sources.profiles import find_classes
from p2pftl.data.volumes.accounts import VoxelOutcome
from p2pftl.data.volumes.picture_masks import are_too_close_for_jpeg, list_written_labels
from p2pftl.importing.imported_data import ImportedData, Row
from p2pftl.importing.layouts.names import name_table
from p2pftl.importing.starter.layout_options import suggest_patient_template
from p2pftl.importing.starter.sites import SiteTwins

ALL_CLASSES = "all"
_OMISSION = re.compile(r"(?<! are) left out: ")  # as in "3 of 9 files left out: masks"

Line = tuple[str, str]
"""A topic such as "patients", and the text about it."""


def format_headline(data: ImportedData, source: DataSource, catalogue: Catalogue) -> str:
    """Return the number of cases, labels and patients, such as "40 images of 2 classes, ..."."""
    samples = catalogue.samples
    count = len(catalogue.classes)
    if source.has_masks:
        labels = f"with masks of {format_count(count, 'structure')}"
    elif source.has_boxes and isinstance(samples[0], BoxSample):
        boxes = sum(kind > 0 for one in samples if isinstance(one, BoxSample) for kind in one.kinds)
        labels = f"with {boxes:,} boxes"
    elif source.has_boxes:
        labels = "with boxes"
    elif source.targets:
        labels = f"with {format_count(count, 'target')}"
    else:
        labels = f"of {count} classes"
    patients = f"of {format_count(len({sample.patient for sample in samples}), 'patient')}"
    if catalogue.group != "patient":
        patients = "without stated patients"
    noun = "slice" if data.use in ("dicom", "dicom_boxes", "volume_boxes") else "image"
    if source.has_volumes:
        noun = "volume"
    return f"{format_count(len(samples), noun)} {labels}, {patients}"


def describe_study(
    data: ImportedData,
    source: DataSource,
    catalogue: Catalogue,
    sites: SiteTwins,
    shards: Mapping[str, Shard],
) -> Iterator[Line]:
    """Yield the lines about the labels, patients, sites and splits. `shards` may be empty."""
    samples = catalogue.samples
    counts = _count_cases(source, catalogue, samples)
    topic = "structures" if source.has_masks else "classes"
    yield "labels", data.layout
    if not catalogue.amounts:
        yield topic, ", ".join(f"{name} ({count:,})" for name, count in counts.items())
    origin = "from the DICOM headers" if data.is_dicom else "from an array"
    if catalogue.group != "patient" or "patient" in data.stated:
        origin = _describe_patients(data)
    yield "patients", origin
    if sites.twins:
        names = Counter(getattr(sample, sites.kind) or sample.scanner for sample in samples)
        sizes = (
            f"{twin} ({sum(names[name] for name in own):,})" for twin, own in sites.twins.items()
        )
        origin = data.stated.get(sites.kind, "the folders")
        yield f"{sites.kind}s", f"{', '.join(sizes)}, from {origin}"
    else:
        yield "sites", "not used, so the patients are assigned to the twins at random"
    parts = Counter(sample.split for sample in samples)
    splits = []
    if given := [f"{parts[name]:,} {name}" for name in ("train", "val", "test") if parts[name]]:
        origin = data.stated.get("split", "the names of the folders, files or arrays")
        splits.append(f"{', '.join(given)}, from {origin}")
    if shards and not parts["test"]:
        drawn = f"{len(_list_test_samples(shards)):,} test, drawn from the seed"
        splits.append(f"of these, {drawn}" if splits else drawn)
    if splits:
        yield "split", "; ".join(splits)


def describe_update(data: ImportedData, added: Sequence[Row]) -> Iterator[Line]:
    """Yield the lines about the rows that `p2pftl import` has added."""
    yield "labels", data.layout
    yield "patients", _describe_patients(data)
    classes = Counter(row["label"] for row in added if row.get("label") and data.label_column)
    if classes:
        yield "classes", ", ".join(f"{name} ({count:,})" for name, count in sorted(classes.items()))
    yield from describe_omissions(data)
    has_patients = any(row.get("patient") for row in data.rows)
    for column in filter(None, (data.label_column, "patient" if has_patients else "")):
        if missing := sum(not row.get(column) for row in added):
            yield "to do", f"fill the column {column} in {format_count(missing, 'new row')}"


def _describe_patients(data: ImportedData) -> str:
    if "patient" in data.stated:
        return f"from {data.stated['patient']}"
    if data.is_dicom:
        return "from the DICOM headers"
    text = "not stated, so scores are too high if a patient has several files"
    if groups := {row.get("split_group", "") for row in data.rows} - {""}:
        return (
            f"not stated, so scores may be too high. The names form {len(groups):,} groups, which"
            " the split keeps together (column split_group). If they are the patients, state it:"
            f" --files {suggest_patient_template(data) or 'with {patient}'}"
        )
    return f"{text}; see {{patient}} in --files, and --patient-column" if data.rows else text


def describe_omissions(data: ImportedData, notes: Sequence[str] = ()) -> Iterator[Line]:
    """Yield the lines about what was left out, the unused tables, the warnings and the notes.

    Args:
        notes: the notes of the data source
    """
    texts = [*dict.fromkeys([*map(str, data.notes), *notes])]
    for code, _, rest in (text.partition(" ") for text in filter(_OMISSION.search, texts)):
        yield "left out", f"{rest.replace(' left out: ', ': ')} ({code})"
    tables = Counter(map(name_table, data.unused_tables))
    if names := [name if n == 1 else f"{n} tables {name}" for name, n in tables.items()]:
        yield "not used", f"{', '.join(names)}; --labels and --label-column name a table"
    for text in texts:
        if not (_OMISSION.search(text) or NO_PATIENTS_NAMED in text or SPLIT_GROUPS in text):
            code, _, rest = text.partition(" ")
            yield classify_note(text).value, f"{rest} ({code})"


def find_untested_classes(
    source: DataSource, catalogue: Catalogue, shards: Mapping[str, Shard]
) -> list[str]:
    """Return the classes or structures that no test case has, or that only one case has."""
    counts = _count_cases(source, catalogue, catalogue.samples)
    tested = _count_cases(source, catalogue, _list_test_samples(shards)) if shards else counts
    names = [
        name for name, count in counts.items() if not tested[name] or (count < 2 and not shards)
    ]
    return [] if catalogue.amounts else names


def make_untested_error(
    source: DataSource, catalogue: Catalogue, untested: Sequence[str]
) -> DataError:
    """Build the error E335, which asks whether the untested classes or structures are real."""
    counts = _count_cases(source, catalogue, catalogue.samples)
    found = join_names(f"{name} ({format_count(counts[name], 'case')})" for name in untested)
    kind = "structures" if source.has_masks else "classes"
    problem = f"{len(untested)} of {len(counts)} {kind} never occur in the test set: {found}"
    others = [name for name in counts if name not in untested]
    example = shlex.quote(",".join(others))
    fix = f"name the right ones, as in --classes {example}, or keep them by --classes {ALL_CLASSES}"
    return DataError(codes.AMBIGUOUS_LAYOUT, problem, where="data", fix=fix)


def check_structures_are_no_shades(data: ImportedData, catalogue: Catalogue) -> None:
    """Raise E335 if some masks were compressed, and others may have kept shades as labels."""
    patterns = data.keys.get("structures", {}).values()
    labels = [label for pattern in patterns for label in list_written_labels([pattern])[:1]]
    is_smeared = any(VoxelOutcome.SMEARED in note for note in catalogue.notes)
    if is_smeared and are_too_close_for_jpeg(labels):
        problem = f"some masks were compressed: are all of {join_names(labels)} structures?"
        example = shlex.quote(labels[-1])
        fix = f"name the right ones, as in --classes {example}, or keep them by --classes all"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where="data", fix=fix)


def _list_test_samples(shards: Mapping[str, Shard]) -> list[Sample]:
    return [*{sample for shard in shards.values() for sample in shard.test}]


def _count_cases(
    source: DataSource, catalogue: Catalogue, samples: Sequence[Sample]
) -> dict[str, int]:
    """Count the samples that have each class or structure. Images without a box have none."""
    counts = Counter(k for sample in samples for k in find_classes(source, catalogue, [sample]))
    first = int(source.has_boxes)
    return {name: counts[k] for k, name in enumerate(catalogue.classes) if k >= first}
