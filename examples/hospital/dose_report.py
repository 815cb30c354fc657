"""A CT dose report with the items of PS3.16 TID 10011 that a scanner twin reads."""

import copy
from collections.abc import Sequence

from highdicom import sr
from pydicom.dataset import Dataset, FileDataset
from pydicom.sr.codedict import codes
from pydicom.sr.coding import Code
from pydicom.uid import XRayRadiationDoseSRStorage

from p2pftl.scanner.synthetic.dicom_write import make_uid

DCM, CONTAINS = codes.DCM, sr.RelationshipTypeValues.CONTAINS
# patient, study and equipment, as the images have them
_SHARED = """
    SpecificCharacterSet PatientName PatientID PatientSex PatientBirthDate StudyInstanceUID StudyID
    StudyDate StudyTime AccessionNumber ReferringPhysicianName ContentDate ContentTime
    TimezoneOffsetFromUTC Manufacturer ManufacturerModelName DeviceSerialNumber SoftwareVersions
    StationName InstitutionName ProtocolName
"""


def create_dose_report(image: FileDataset, length_mm: float) -> FileDataset:
    """Create the report of a study that is one spiral scan.

    Args:
        image: a slice of the study
        length_mm: length of the scan
    """
    report = FileDataset("", {}, file_meta=copy.deepcopy(image.file_meta), preamble=image.preamble)
    for keyword in _SHARED.split():
        report.add(image[keyword])
    meta, study = report.file_meta, image.StudyInstanceUID
    report.SOPClassUID = meta.MediaStorageSOPClassUID = XRayRadiationDoseSRStorage
    report.SOPInstanceUID = meta.MediaStorageSOPInstanceUID = make_uid(study, "dose report")
    report.SeriesInstanceUID, report.Modality = make_uid(study, "dose series"), "SR"
    report.SeriesNumber, report.InstanceNumber = 501, 1
    report.CompletionFlag, report.VerificationFlag = "COMPLETE", "UNVERIFIED"
    dlp = float(image.CTDIvol) * length_mm / 10
    totals = [
        _make_number(DCM.TotalNumberOfIrradiationEvents, 1, "{events}"),
        _make_number(DCM.CTDoseLengthProductTotal, dlp, "mGy.cm"),
    ]
    root = sr.ContainerContentItem(DCM.XRayRadiationDoseReport, False, template_id="10011")
    root.ContentSequence = sr.ContentSequence(
        [_make_container(DCM.CTAccumulatedDoseData, totals), _describe_scan(image, length_mm, dlp)]
    )
    report.update(root)
    return report


def _describe_scan(image: Dataset, length_mm: float, dlp: float) -> sr.ContainerContentItem:
    source = [
        _make_number(DCM.KVP, image.KVP, "kV"),
        _make_number(DCM.XRayTubeCurrent, image.XRayTubeCurrent, "mA"),
        _make_number(DCM.ExposureTimePerRotation, image.ExposureTime / 1000, "s"),
    ]
    parameters = [
        _make_number(DCM.ExposureTime, length_mm / image.TableSpeed, "s"),
        _make_number(DCM.ScanningLength, length_mm, "mm"),
        _make_number(DCM.NominalTotalCollimationWidth, image.TotalCollimationWidth, "mm"),
        _make_number(DCM.PitchFactor, image.SpiralPitchFactor, "{ratio}"),
        _make_container(DCM.CTXRaySourceParameters, source),
    ]
    dose = [
        _make_number(DCM.MeanCtdivol, image.CTDIvol, "mGy"),
        sr.CodeContentItem(DCM.CtdiwPhantomType, DCM.IECBodyDosimetryPhantom, CONTAINS),
        _make_number(DCM.DLP, dlp, "mGy.cm"),
    ]
    content = [
        sr.TextContentItem(DCM.AcquisitionProtocol, image.ProtocolName, CONTAINS),
        sr.CodeContentItem(DCM.CTAcquisitionType, codes.SCT.SpiralAcquisition, CONTAINS),
        sr.UIDRefContentItem(DCM.IrradiationEventUID, image.IrradiationEventUID, CONTAINS),
        _make_container(DCM.CTAcquisitionParameters, parameters),
        _make_container(DCM.CTDose, dose),
    ]
    return _make_container(DCM.CTAcquisition, content)


def _make_number(name: Code, value: float, unit: str) -> sr.NumContentItem:
    rounded = round(float(value), 4)
    return sr.NumContentItem(name, rounded, Code(unit, "UCUM", unit), relationship_type=CONTAINS)


def _make_container(name: Code, items: Sequence[sr.ContentItem]) -> sr.ContainerContentItem:
    container = sr.ContainerContentItem(name, False, relationship_type=CONTAINS)
    container.ContentSequence = sr.ContentSequence(items)
    return container
