"""List the data of one site that does not see the data of the others."""

from __future__ import annotations

from dataclasses import replace

from p2pftl import codes
from p2pftl.data.cohort import Catalogue, DataSource, SiteSource
from p2pftl.data.findings import Finding
from p2pftl.errors import DataError, ScenarioError


def get_declared_classes(source: DataSource) -> tuple[str, ...]:
    """Return what `Catalogue.classes` is at every site, without reading a file.

    Raises:
        ScenarioError: E128 if the source cannot be used at a site or declares too few classes, E124
            if it declares one twice
    """
    source = _require_site_source(source)
    classes = source.get_declared_classes()
    key = "data.targets" if source.targets else f"data.{source.classes_key}"
    if len(classes) < (1 if source.targets or source.has_masks else 2):
        raise ScenarioError(
            codes.CONFLICTING_SETTINGS,
            f"a site sees only its own data, so the scenario must name all {source.classes_key}",
            where=key,
            fix=f"add {key}, the same for all sites",
        )
    if len(set(classes)) < len(classes):
        raise ScenarioError(codes.DUPLICATE_NAME, "has a name twice", where=key, fix="keep one")
    return classes


def list_site_samples(source: DataSource, seed: int) -> Catalogue:
    """List the samples of one site, with labels numbered by the declared classes.

    A declared class that the site lacks gives a note.

    Raises:
        ScenarioError: see `get_declared_classes`
        DataError: E333 for a class that is not declared, and the errors of the source
    """
    declared = get_declared_classes(source)
    source = replace(_require_site_source(source), at_site=True)
    catalogue = source.list_samples({}, seed)
    if catalogue.classes != declared:
        raise DataError(
            codes.INVALID_LABEL,
            "the data source gives other classes than it declares, or another order",
            where=f"data.{source.classes_key}",
            fix=f"expected: {', '.join(declared)}",
        )
    present = source.find_present_classes(catalogue.samples)
    if missing := [name for number, name in enumerate(declared) if number not in present]:
        note = Finding(codes.TOO_FEW_CLASSES, f"this site has no example of {', '.join(missing)}")
        return replace(catalogue, notes=(*catalogue.notes, str(note)))
    return catalogue


def _require_site_source(source: DataSource) -> SiteSource:
    if not isinstance(source, SiteSource):
        raise ScenarioError(
            codes.CONFLICTING_SETTINGS,
            "this data source cannot be used at a site that sees only its own files",
            where="data.use",
            fix="use images, dicom, npz, labelled_volumes, volumes, dicom_boxes or coco_boxes",
        )
    return source
