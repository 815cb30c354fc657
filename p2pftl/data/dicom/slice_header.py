"""Header of one CT slice."""

from dataclasses import dataclass, field

from p2pftl.data.dicom.kernels import KernelGroup, Vendor
from p2pftl.data.findings import SkipReason
from p2pftl.data.slice_geometry import SliceOrientation
from p2pftl.data.stored_scan import StoredScan


@dataclass(frozen=True)
class SliceHeader:
    """The values that p2pftl reads from the header of one CT slice.

    The values never leave the twin, and repr() omits the identifiers.

    Attributes:
        rows, columns: size of the image in pixels
        bits_stored: bits in use per pixel, 8..16
        slope, intercept: HU = slope * stored value + intercept
        padding: (lowest, highest) stored value that means "no measurement", or None
        transfer_syntax: UID of the encoding
        kernel: name of the reconstruction kernel, or "unknown"
        kernel_text: kernel name as spelt in the header, used only for comparisons
        thickness: slice thickness in mm, None if unknown
        kvp: tube voltage in kV, None if unknown
        effective_mas: mA s per rotation divided by the pitch, None if unknown
        spacing: distance (between rows, between columns) in mm, None if unknown
        orientation: six direction cosines of rows and columns, None if unknown
        position: position along the slice normal in mm, None if unknown
        corner: centre of the first pixel in mm (to the left, back and head), None if unknown
        instance_number: number of the slice in its series, None if unknown
        burned_in_unclear: whether the image is derived and its header does not rule out burnt-in
            text
        phantom: whether QualityControlImage (0028,0300) is YES
        pixel_offset: byte offset of PixelData
        pixel_length: length of PixelData in bytes, -1 if encapsulated
        patient: PatientID
        study, series, instance: UIDs of study, series and image
        accession: AccessionNumber of the study, "" if unknown
        issuer, institution: IssuerOfPatientID and InstitutionName, "" if unknown
        birth_date: PatientBirthDate, "" if unknown
        description, body_part: SeriesDescription and BodyPartExamined
        derived: whether the image was computed from other images, for example a reformat
        unit_unspecified: whether RescaleType declares the unit of the values as unspecified
        frame, frames: index of the slice in its file, from 0, and number of slices in the file
        oddities: warnings about unusual but acceptable properties of the file
    """

    rows: int
    columns: int
    bits_stored: int
    signed: bool
    slope: float
    intercept: float
    padding: tuple[int, int] | None
    transfer_syntax: str
    vendor: Vendor
    kernel: str
    kernel_group: KernelGroup
    kernel_text: str = field(repr=False)
    thickness: float | None
    kvp: float | None
    effective_mas: float | None
    spacing: tuple[float, float] | None
    orientation: tuple[float, ...] | None
    position: float | None
    corner: tuple[float, ...] | None
    instance_number: int | None
    burned_in_unclear: bool
    phantom: bool
    pixel_offset: int
    pixel_length: int
    patient: str = field(repr=False)
    study: str = field(repr=False)
    series: str = field(repr=False)
    instance: str = field(repr=False)
    accession: str = field(repr=False)
    issuer: str = field(repr=False)
    institution: str = field(repr=False)
    birth_date: str = field(repr=False)
    description: str = field(repr=False)
    body_part: str = field(repr=False)
    contrast: bool
    derived: bool
    unit_unspecified: bool
    frame: int
    frames: int
    oddities: tuple[SkipReason, ...]

    @property
    def reorientation(self) -> SliceOrientation:
        """The transposition and flips that bring the slice into the standard orientation."""
        return SliceOrientation.from_orientation(self.orientation)

    @property
    def extent(self) -> tuple[float, float]:
        """Height and width of the reoriented slice in mm, or in pixels if spacing is unknown."""
        between_rows, between_columns = self.spacing or (1.0, 1.0)
        height = self.rows * between_rows
        width = self.columns * between_columns
        return (width, height) if self.reorientation.transpose else (height, width)

    @property
    def scanner(self) -> str:
        """Acquisition group: vendor and kernel, such as "SIEMENS B70f" or "SIEMENS unknown"."""
        return f"{self.vendor} {self.kernel}"

    @property
    def scan(self) -> StoredScan:
        """The scan settings, with the spacing of the reoriented slice."""
        spacing = self.spacing
        if spacing and self.reorientation.transpose:
            spacing = spacing[1], spacing[0]
        kernels = self.kernel_text.upper(), self.kernel_group  # only groups are in lower case
        return StoredScan(spacing, kernels, self.kvp, self.effective_mas, self.thickness)
