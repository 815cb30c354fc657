"""Encode a prediction as a DICOM structured report (SR), following PS3.16 TID 1500."""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import highdicom
import numpy as np
from highdicom import sr
from pydicom.dataset import Dataset
from pydicom.sr.codedict import codes as concepts
from pydicom.sr.coding import Code
from pydicom.uid import ComprehensiveSRStorage, generate_uid

from p2pftl import __version__
from p2pftl.data.dicom.derived_object import (
    MANUFACTURER,
    DerivedObjectIdentity,
    encode_object,
    read_source_header,
    sanitize_dicom_text,
)
from p2pftl.data.dicom.dicom_file import read_elements
from p2pftl.data.dicom.elements import silence_pydicom
from p2pftl.experiments.inference.findings import Finding

SCHEME = "99P2PFTL"  # DICOM has no codes for the classes of a user's model
_IMAGES = Code("{images}", "UCUM", "images")
_WHERE = "an image of the series"


@dataclass(frozen=True)
class Findings:
    """The model outputs to write into a structured report.

    Attributes:
        choices: name -> categorical value, such as the predicted class
        numbers: name -> numeric value, without a unit
        images: number of images that the model has seen
        key_slices: file and frame of the highest-scoring slices, in descending order. The frame is
            0 for a single-frame file.
        located: a detector's findings, which are written with image regions
    """

    choices: Mapping[str, str]
    numbers: Mapping[str, float]
    images: int
    key_slices: Sequence[tuple[Path, int]] = ()
    located: Sequence[Finding] = ()


def preload_dicom_tables() -> None:
    """Preload highdicom's DICOM tables, which would otherwise delay the first result by 1 s."""
    arguments = DerivedObjectIdentity().to_arguments()
    arguments["sop_class_uid"] = ComprehensiveSRStorage
    highdicom.SOPClass(generate_uid(), modality="SR", **arguments)


def encode_report(
    findings: Findings,
    files: Sequence[Path],
    label: DerivedObjectIdentity,
    replaces: DerivedObjectIdentity | None,
) -> bytes:
    """Encode findings as an unverified DICOM structured report in the images' study.

    Args:
        files: the images of one series, which the report cites as evidence
        replaces: the earlier report for this series
    """
    with silence_pydicom():
        source = read_source_header(files[0], _WHERE)
        evidence = [source, *(_read_reference(source, file) for file in files[1:])]
        earlier = replaces and _refer(
            source, replaces.series, ComprehensiveSRStorage, replaces.instance
        )
        report = sr.ComprehensiveSR(
            evidence,
            _build_content(findings, source, label),
            is_complete=True,
            previous_versions=[earlier] if earlier else None,
            coding_schemes=[
                highdicom.coding_schemes.CodingSchemeIdentificationItem(
                    SCHEME, name="Classes and values of a p2pftl model"
                )
            ],
            **label.to_arguments(),
        )
        # highdicom lists an image as primary evidence only if it has a content item. Hundreds of
        # such items would take longer than the prediction, so move the references by hand.
        if "PertinentOtherEvidenceSequence" in report:
            studies = report.PertinentOtherEvidenceSequence
            del report.PertinentOtherEvidenceSequence
            for study in report.get("CurrentRequestedProcedureEvidenceSequence", ()):
                images = study.ReferencedSeriesSequence[0].ReferencedSOPSequence
                studies[0].ReferencedSeriesSequence[0].ReferencedSOPSequence.extend(images)
            report.CurrentRequestedProcedureEvidenceSequence = studies
        texts = [*findings.choices.values(), *findings.numbers, *label.remarks]
        texts += [finding.name for finding in findings.located]
        return encode_object(report, source, texts)


def _build_content(
    findings: Findings, source: Dataset, label: DerivedObjectIdentity
) -> sr.MeasurementReport:
    """Build the report's content tree: one group for the series and one per detection."""
    group = sr.MeasurementsAndQualitativeEvaluations(
        sr.TrackingIdentifier(_derive_uid(label.instance), "whole series"),
        algorithm_id=sr.AlgorithmIdentification(
            MANUFACTURER, __version__, [f"model {label.model}"]
        ),
        measurements=[
            *(
                sr.Measurement(_make_code(name), value, concepts.UCUM.NoUnits)
                for name, value in findings.numbers.items()
            ),
            sr.Measurement(_make_code("Images"), findings.images, _IMAGES),
        ],
        qualitative_evaluations=[
            sr.QualitativeEvaluation(_make_code(question), _make_code(answer))
            for question, answer in findings.choices.items()
        ],
        source_images=[_refer_to_slice(source, *one) for one in findings.key_slices] or None,
    )
    series = concepts.DCM.SeriesInstanceUID
    remarks = [*_name_key_slices(findings.key_slices), *label.remarks]
    group[0].ContentSequence.extend(
        [
            sr.UIDRefContentItem(series, source.SeriesInstanceUID, "HAS OBS CONTEXT"),
            *(sr.TextContentItem(concepts.DCM.Comment, text, "CONTAINS") for text in remarks),
        ]
    )
    device = sr.DeviceObserverIdentifyingAttributes(
        _derive_uid(label.model), MANUFACTURER, serial_number=label.model
    )
    context = sr.ObservationContext(
        observer_device_context=sr.ObserverContext(concepts.DCM.Device, device)
    )
    regions = [
        _describe_finding(finding, number, source, label)
        for number, finding in enumerate(findings.located, 1)
    ]
    return sr.MeasurementReport(context, concepts.LN.CTUnspecifiedBodyRegion, [group, *regions])


def _describe_finding(
    finding: Finding, number: int, source: Dataset, label: DerivedObjectIdentity
) -> sr.PlanarROIMeasurementsAndQualitativeEvaluations:
    """Describe a detection as a DICOM region group (TID 1410), using its largest box."""
    box = finding.boxes[0]
    row = finding.to_row(number)
    (left, top), (right, bottom) = box.corners
    outline = np.array([(left, top), (right, top), (right, bottom), (left, bottom), (left, top)])
    image = _read_reference(source, Path(row["file"]))
    frames = [row["frame"]] if box.header.frames > 1 else None
    reference = sr.SourceImageForRegion(image.SOPClassUID, image.SOPInstanceUID, frames)
    mm = concepts.UCUM.Millimeter
    values = (
        (concepts.SCT.Diameter, finding.diameter, mm),
        (_make_code("Score"), round(finding.score, 4), concepts.UCUM.NoUnits),
        (_make_code("Images"), row["slices"], _IMAGES),
        *((_make_code(f"Centre {axis}"), row[f"{axis} mm"], mm) for axis in "xyz"),
    )
    return sr.PlanarROIMeasurementsAndQualitativeEvaluations(
        sr.TrackingIdentifier(_derive_uid(f"{label.instance} {number}"), f"finding {number}"),
        referenced_region=sr.ImageRegion(sr.GraphicTypeValues.POLYLINE, outline, reference),
        finding_type=_make_code(finding.name),
        measurements=[
            sr.Measurement(name, value, unit) for name, value, unit in values if value is not None
        ],
    )


def _name_key_slices(key_slices: Sequence[tuple[Path, int]]) -> list[str]:
    """Return a comment listing the key slices, for viewers that do not follow references.

    The list is empty if no key slice has an instance or frame number.
    """
    names = []
    for file, frame in key_slices:
        number = read_elements(file, _WHERE, "InstanceNumber").get_text("InstanceNumber").strip()
        if frame or (number.isascii() and number.isdecimal()):
            names.append(f"frame {frame}" if frame else f"image {number}")
    if not names:
        return []
    return [f"Slices that scored highest: {', '.join(names)}. They do not locate a finding."]


def _refer_to_slice(source: Dataset, file: Path, frame: int) -> sr.SourceImageForMeasurementGroup:
    image = _read_reference(source, file)
    frames = [frame] if frame else None
    return sr.SourceImageForMeasurementGroup(image.SOPClassUID, image.SOPInstanceUID, frames)


def _make_code(meaning: str) -> Code:
    """Derive a private DICOM code from a text, so that all sites use the same code."""
    value = hashlib.sha256(meaning.encode()).hexdigest()[:12].upper()
    return Code(value, SCHEME, sanitize_dicom_text(meaning))


def _derive_uid(text: str) -> str:
    return generate_uid(entropy_srcs=[MANUFACTURER, text])


def _read_reference(source: Dataset, file: Path) -> Dataset:
    elements = read_elements(file, _WHERE, "SOPClassUID", "SOPInstanceUID")
    sop_class = elements.get_text("SOPClassUID") or source.SOPClassUID
    return _refer(source, source.SeriesInstanceUID, sop_class, elements.get_text("SOPInstanceUID"))


def _refer(source: Dataset, series: str, sop_class: str, instance: str) -> Dataset:
    """Build a DICOM reference to an object in the same study as `source`."""
    reference = Dataset()
    reference.StudyInstanceUID = source.StudyInstanceUID
    reference.SeriesInstanceUID = series
    reference.SOPClassUID = sop_class
    reference.SOPInstanceUID = instance
    return reference
