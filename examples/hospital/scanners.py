"""A simulated CT scanner, which makes synthetic studies and water phantoms as DICOM objects.

    scanner = SimulatedCt("CT01")
    study = scanner.scan_patient(1, datetime.now(UTC))
    scanner.send([study], pacs.address)

The same arguments always give the same pixels and UIDs.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from itertools import count

import numpy as np
from pydicom.dataset import FileDataset

from examples.hospital.dose_report import create_dose_report
from examples.hospital.network import Address, send_until_stored
from p2pftl.core.utils.rng import derive_seed, make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.scanner.qa.protocol import PhantomProtocol
from p2pftl.scanner.qa.water_phantom import scan_water_phantom
from p2pftl.scanner.synthetic.acquisition import simulate_acquisition
from p2pftl.scanner.synthetic.anatomy.build import sample_body_measurements
from p2pftl.scanner.synthetic.anatomy.patient import SyntheticPatient
from p2pftl.scanner.synthetic.dicom_write import DicomStudy, create_ct_slice
from p2pftl.scanner.synthetic.hardware_condition import NO_FAULTS, HardwareCondition

CLASSES = ("native", "contrast")  # an easy label, which a few dozen studies teach
PHANTOM = PhantomProtocol(size=256)
HEART_LEVEL = 0.6  # share of the height of the lung, from its apex
SCAN_LENGTH_MM = 300.0  # of the whole thorax, for the dose; only a few slices are made


@dataclass(frozen=True)
class Study:
    """The objects of one study: its slices, then the dose report if it has one.

    Attributes:
        label: one of `CLASSES`; "" for a phantom
    """

    objects: Sequence[FileDataset]
    label: str = ""

    @property
    def uid(self) -> str:
        """The StudyInstanceUID."""
        return str(self.objects[0].StudyInstanceUID)


@dataclass
class SimulatedCt:
    """One scanner.

    Attributes:
        station: its StationName and AE title
        settings: vendor and protocol of its patient studies
        size: pixels per side of a patient's slice
        slices: slices per study, without gaps
        condition: its faults; change it to let the scanner drift
    """

    station: str
    settings: AcquisitionSettings = field(default_factory=lambda: AcquisitionSettings(slice_mm=3.0))
    size: int = 64
    slices: int = 3
    condition: HardwareCondition = NO_FAULTS

    def scan_patient(self, number: int, when: datetime) -> Study:
        """Scan this scanner's patient `number`; the classes take turns."""
        label, thickness = CLASSES[number % len(CLASSES)], self.settings.slice_mm
        seeds = (derive_seed(0, self.station, number, attempt) for attempt in count())
        seed = next(
            s
            for s in seeds
            if CLASSES[sample_body_measurements(s).contrast_enhancement > 0] == label
        )
        patient = SyntheticPatient(seed, size=self.size)
        heart = round(HEART_LEVEL * patient.build.lung_mm)
        levels = heart + thickness * (np.arange(self.slices) - self.slices // 2)
        true = np.stack([patient.render_slice(level, thickness)[0] for level in levels])
        noise = make_generator(0, self.station, "noise", number)
        images = simulate_acquisition(
            true, self.settings, patient.pixel_mm, noise, condition=self.condition
        ).hu.numpy()
        key, build = f"SYN-{self.station}-{number:05}", patient.build
        study = DicomStudy(key, ("hospital", key), build.sex, build.age)
        slices = [
            create_ct_slice(image, self.settings, study, row + 1, -level, patient.pixel_mm)
            for row, (image, level) in enumerate(zip(images, levels.tolist(), strict=True))
        ]
        for data in slices:
            data.ProtocolName = "Thorax routine"
            self._stamp(data, when)
        return Study([*slices, create_dose_report(slices[0], SCAN_LENGTH_MM)], label)

    def scan_phantom(self, number: int, when: datetime) -> Study:
        """Scan the water phantom for the `number`th time."""
        noise = make_generator(0, self.station, "phantom", number)
        (image,) = scan_water_phantom(PHANTOM, noise, self.condition)
        settings = replace(PHANTOM.scanner, vendor=self.settings.vendor)
        study = DicomStudy("WATER", ("hospital", self.station, "phantom", number), "O", 0)
        data = create_ct_slice(
            image, settings, study, 1, 0.0, PHANTOM.pixel_mm, quality_control=True
        )
        data.StudyDescription, data.ProtocolName = "Water phantom, synthetic", "QA"
        self._stamp(data, when)
        return Study([data])

    def send(self, studies: Iterable[Study], to: Address) -> None:
        """Send studies by C-STORE, and repeat what is not acknowledged.

        Raises:
            TimeoutError: as `send_until_stored`
        """
        send_until_stored([data for study in studies for data in study.objects], self.station, to)

    def _stamp(self, data: FileDataset, when: datetime) -> None:
        data.StationName, data.DeviceSerialNumber = self.station, f"SYNTH-{self.station}"
        data.TimezoneOffsetFromUTC, utc = "+0000", when.astimezone(UTC)
        for event in ("InstanceCreation", "Study", "Series", "Acquisition", "Content"):
            setattr(data, f"{event}Date", f"{utc:%Y%m%d}")
            setattr(data, f"{event}Time", f"{utc:%H%M%S}")
        # as from a real scanner, which does not claim to have de-identified its images
        del data.PatientIdentityRemoved, data.DeidentificationMethod
