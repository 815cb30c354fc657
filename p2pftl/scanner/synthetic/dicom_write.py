"""Writer of synthetic CT images as DICOM files (PS3.3 A.3) in the style of four vendors.

The files are explicit VR little endian, 12 bits unsigned, slope 1, intercept -1024. The headers
have the peculiarities of the vendors' real files, such as wrong units, to test the reader. Every
file says that it is synthetic.
"""

import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

import numpy as np
import numpy.typing as npt
from pydicom.dataset import Dataset, FileDataset, FileMetaDataset
from pydicom.sequence import Sequence
from pydicom.uid import UID, CTImageStorage, ExplicitVRLittleEndian

from p2pftl.data.acquisition_settings import AcquisitionSettings

NAMESPACE = uuid.uuid5(uuid.NAMESPACE_URL, "https://p2pftl.invalid/synthetic")
# Fixed, so that the same study always gives the same file.
DATE = "20200101"
TIME = "120000"
INTERCEPT = -1024
MAX_STORED_VALUE = 4095
COLLIMATION_MM = 40.0
ROTATION_S = 0.5
CTDI_PER_MAS = 0.07  # mGy per mA s at 120 kV in the body phantom


@dataclass(frozen=True)
class VendorProfile:
    """Header values of one vendor.

    Attributes:
        manufacturer, model, software, filter: texts of the header
        kernels: kernel group -> name of the kernel
        focal_spots: sizes in mm
        generator: GeneratorPower, in kW or W as the vendor writes it
        sid: distance from source to patient in mm
        sdd: distance from source to detector in mm
        exposure_share: value of Exposure per mA s
        names_rotation: whether the header has RevolutionTime
        effective_exposure: whether Exposure is divided by the pitch
    """

    manufacturer: str
    model: str
    software: str
    kernels: dict[str, str]
    filter: str
    focal_spots: tuple[float, ...]
    generator: int
    sid: float
    sdd: float
    exposure_share: float = 1.0
    names_rotation: bool = True
    effective_exposure: bool = False


# kernel names, filters, distances and units as each vendor writes them
VENDOR_PROFILES = {
    "SIEMENS": VendorProfile(
        "SIEMENS",
        "SOMATOM Definition AS",
        "syngo CT VA48A",
        {"soft": "B30f", "standard": "B40f", "lung": "B60f", "bone": "B70f"},
        "FLAT",
        (1.2,),
        40,
        595,
        1085.6,
        exposure_share=0.8,
        names_rotation=False,
        effective_exposure=True,
    ),
    "GE": VendorProfile(
        "GE MEDICAL SYSTEMS",
        "LightSpeed VCT",
        "07MW18.4",
        {"soft": "SOFT", "standard": "STANDARD", "lung": "LUNG", "bone": "BONEPLUS"},
        "BODY FILTER",
        (1.2,),
        48000,
        541,
        949.075,
        exposure_share=0.05,
    ),
    "PHILIPS": VendorProfile(
        "Philips",
        "Ingenuity CT",
        "4.1.7",
        {"soft": "A", "standard": "B", "lung": "YC", "bone": "D"},
        "B",
        (1.0,),
        48,
        570,
        1040,
        names_rotation=False,
        effective_exposure=True,
    ),
    "TOSHIBA": VendorProfile(
        "TOSHIBA",
        "Aquilion",
        "V4.86ER003",
        {"soft": "FC08", "standard": "FC13", "lung": "FC52", "bone": "FC30"},
        "LARGE",
        (0.9, 1.6),
        48,
        600,
        1072,
    ),
}


@dataclass(frozen=True)
class DicomStudy:
    """Patient and study of synthetic images.

    Attributes:
        identity: names from which the UIDs are made
        remark: text for ImageComments
    """

    key: str
    identity: tuple[str | int, ...]
    sex: str
    age: int
    remark: str = ""


def kernel_name(scanner: AcquisitionSettings) -> str:
    """Return the vendor's kernel name, such as "B70f". A custom kernel keeps its name."""
    return VENDOR_PROFILES[scanner.vendor].kernels.get(scanner.kernel, scanner.kernel)


def make_uid(*names: str | int) -> UID:
    """Return a deterministic DICOM UID derived from `names` (root 2.25, PS3.5 B.2)."""
    return UID(f"2.25.{uuid.uuid5(NAMESPACE, '/'.join(map(str, names))).int}")


def write_slice(
    path: Path | BinaryIO,
    image: npt.NDArray[np.number],
    scanner: AcquisitionSettings,
    study: DicomStudy,
    number: int,
    z_mm: float,
    pixel_mm: float,
    water_diameter_mm: float = 0.0,
) -> None:
    """Write one axial slice as a DICOM file. `water_diameter_mm` is 0 if unknown."""
    data = create_ct_slice(image, scanner, study, number, z_mm, pixel_mm)
    if water_diameter_mm:
        data.WaterEquivalentDiameter = round(water_diameter_mm, 1)
        method = _make_code("113987", "AAPM 220")
        data.WaterEquivalentDiameterCalculationMethodCodeSequence = method
    data.save_as(path, enforce_file_format=True)


def create_ct_slice(
    image: npt.NDArray[np.number],
    scanner: AcquisitionSettings,
    study: DicomStudy,
    number: int,
    z_mm: float,
    pixel_mm: float,
    *,
    quality_control: bool = False,
) -> FileDataset:
    """Create the DICOM data set of one axial slice.

    Args:
        image: [n, n] in HU
        number: number of the slice, from 1
        z_mm: position in mm, rising towards the head
        quality_control: mark it as an image of a phantom
    """
    vendor = VENDOR_PROFILES[scanner.vendor]
    data = _create_dataset(make_uid(*study.identity, scanner.vendor, number))
    _set_identity(data, vendor, scanner, study)
    _set_acquisition(data, vendor, scanner)
    _set_slice_geometry(data, number, z_mm, pixel_mm, image.shape[0])
    if quality_control:
        data.QualityControlImage = "YES"
    _set_pixels(data, image)
    return data


def _create_dataset(instance: UID) -> FileDataset:
    meta = FileMetaDataset()
    meta.MediaStorageSOPClassUID = CTImageStorage
    meta.MediaStorageSOPInstanceUID = instance
    meta.TransferSyntaxUID = ExplicitVRLittleEndian
    meta.ImplementationClassUID = make_uid("implementation")
    meta.ImplementationVersionName = "P2PFTL"
    data = FileDataset("", {}, file_meta=meta, preamble=b"\0" * 128)
    data.SOPClassUID = CTImageStorage
    data.SOPInstanceUID = instance
    data.SpecificCharacterSet = "ISO_IR 100"
    data.ImageType = ["ORIGINAL", "PRIMARY", "AXIAL"]
    for event in ("InstanceCreation", "Study", "Series", "Acquisition", "Content"):
        setattr(data, f"{event}Date", DATE)
        setattr(data, f"{event}Time", TIME)
    return data


def _set_identity(
    data: Dataset, vendor: VendorProfile, scanner: AcquisitionSettings, study: DicomStudy
) -> None:
    data.Modality = "CT"
    data.Manufacturer = vendor.manufacturer
    data.ManufacturerModelName = vendor.model
    data.SoftwareVersions = vendor.software
    data.DeviceSerialNumber = f"SYNTH-{scanner.vendor}"
    data.StationName = "SYNTH"
    data.InstitutionName = "SYNTHETIC: no real patient"
    data.StudyDescription = "Thorax, synthetic CT"
    data.SeriesDescription = f"{kernel_name(scanner)} {scanner.slice_mm:g} mm"
    data.ProtocolName = "Thorax synthetic"
    data.BodyPartExamined = "CHEST"
    data.AccessionNumber = data.ReferringPhysicianName = data.PatientBirthDate = ""
    data.PatientName = f"SYNTHETIC^{study.key}"
    data.PatientID = study.key
    data.PatientSex = study.sex
    data.PatientAge = f"{study.age:03d}Y"
    data.PatientIdentityRemoved = "YES"
    data.DeidentificationMethod = "p2pftl synthetic CT: never was a patient"
    data.BurnedInAnnotation = "NO"
    data.ImageComments = "; ".join(filter(None, ("synthetic", study.remark)))
    data.StudyInstanceUID = make_uid(*study.identity, "study")
    data.SeriesInstanceUID = make_uid(*study.identity, scanner.vendor, "series")
    data.FrameOfReferenceUID = make_uid(*study.identity, "frame")
    data.IrradiationEventUID = make_uid(*study.identity, scanner.vendor, "irradiation")
    data.StudyID = study.key[-16:]
    data.SeriesNumber = data.AcquisitionNumber = 1


def _set_acquisition(data: Dataset, vendor: VendorProfile, scanner: AcquisitionSettings) -> None:
    mas = scanner.mas * scanner.dose
    data.ScanOptions = "HELICAL MODE"
    data.GantryDetectorTilt = 0
    data.TableHeight = 150
    data.RotationDirection = "CW"
    data.KVP = f"{scanner.kvp:g}"
    data.SliceThickness = f"{scanner.slice_mm:g}"
    data.DataCollectionDiameter = 500
    data.DistanceSourceToDetector = vendor.sdd
    data.DistanceSourceToPatient = vendor.sid
    data.ExposureTime = round(ROTATION_S * 1000)
    data.XRayTubeCurrent = max(1, round(mas / ROTATION_S))
    share = vendor.exposure_share / (scanner.pitch if vendor.effective_exposure else 1)
    data.Exposure = max(1, round(mas * share))
    if scanner.modulation:
        data.ExposureModulationType = "Z_EC"
    data.FilterType = vendor.filter
    data.ConvolutionKernel = kernel_name(scanner)
    data.GeneratorPower = vendor.generator
    data.FocalSpots = list(vendor.focal_spots)
    if vendor.names_rotation:
        data.RevolutionTime = ROTATION_S
    data.SingleCollimationWidth = 0.625
    data.TotalCollimationWidth = COLLIMATION_MM
    data.SpiralPitchFactor = scanner.pitch
    data.TableFeedPerRotation = COLLIMATION_MM * scanner.pitch
    data.TableSpeed = COLLIMATION_MM * scanner.pitch / ROTATION_S
    data.CTDIvol = round(CTDI_PER_MAS * mas / scanner.pitch * (scanner.kvp / 120) ** 2.5, 4)
    data.CTDIPhantomTypeCodeSequence = _make_code("113691", "IEC Body Dosimetry Phantom")


def _make_code(value: str, meaning: str) -> Sequence:
    code = Dataset()
    code.CodeValue = value
    code.CodingSchemeDesignator = "DCM"
    code.CodeMeaning = meaning
    return Sequence([code])


def _set_slice_geometry(
    data: Dataset, number: int, z_mm: float, pixel_mm: float, side: int
) -> None:
    corner = -(side - 1) / 2 * pixel_mm
    data.InstanceNumber = number
    data.PatientPosition = "HFS"
    data.PositionReferenceIndicator = ""
    data.ReconstructionDiameter = round(side * pixel_mm, 3)
    data.ImagePositionPatient = [round(corner, 4), round(corner, 4), round(z_mm, 3)]
    data.ImageOrientationPatient = [1, 0, 0, 0, 1, 0]
    data.SliceLocation = round(z_mm, 3)
    data.PixelSpacing = [round(pixel_mm, 6)] * 2


def _set_pixels(data: Dataset, image: npt.NDArray[np.number]) -> None:
    stored = np.clip(np.rint(image).astype(np.int32) - INTERCEPT, 0, MAX_STORED_VALUE).astype("<u2")
    data.Rows, data.Columns = stored.shape
    data.SamplesPerPixel = 1
    data.PhotometricInterpretation = "MONOCHROME2"
    data.BitsAllocated = 16
    data.BitsStored = 12
    data.HighBit = 11
    data.PixelRepresentation = 0
    data.RescaleIntercept = INTERCEPT
    data.RescaleSlope = 1
    data.RescaleType = "HU"
    data.WindowCenter = [-550, 40]
    data.WindowWidth = [1500, 400]
    data.WindowCenterWidthExplanation = ["LUNG", "MEDIASTINUM"]
    data.LossyImageCompression = "00"
    data.PixelData = stored.tobytes()
