"""Predict the effect of another dose, kernel, tube voltage, slice thickness, pitch or modulation.

The predictions come from the model, without using the scanner. They are valid for filtered
backprojection of water-like bodies within the range that the model was fitted to; other questions
raise an error with the reason.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace

from p2pftl import codes
from p2pftl.data.contrast import compute_bone_hu, compute_iodine_hu
from p2pftl.data.kernel_table import Kernel
from p2pftl.data.scanner import MAX_PITCH, MIN_PITCH, Scanner
from p2pftl.errors import ScenarioError
from p2pftl.scanner.qa.health import estimate_aged_tube
from p2pftl.scanner.qa.protocol import PhantomProtocol
from p2pftl.scanner.qa.water_phantom import predict_phantom_noise
from p2pftl.scanner.state.device_state import DeviceState
from p2pftl.scanner.state.tube import RemainingLife, Tube
from p2pftl.synthetic import acquisition
from p2pftl.synthetic.acquisition import MIN_PHOTONS, TYPICAL_GEOMETRY
from p2pftl.synthetic.modulation import compute_current_factor

LESION_HU = 20.0  # contrast of the lesion in the contrast-to-noise ratio
CTDI_POWER = 2.5  # CTDIvol ~ mAs kVp^2.5


@dataclass(frozen=True)
class WhatIfQuestion:
    """A change of the protocol. None keeps the present value.

    Attributes:
        dose: factor on the present tube load
        kvp: new tube voltage, kV
        slice_mm: new slice thickness, mm
        pitch: new pitch, at the same tube load per rotation
        modulation: new strength of the tube current modulation, 0 to 1
        patient_mm: water equivalent diameter of the patient, now and after the change, mm
    """

    dose: float = 1.0
    kernel: str | None = None
    kvp: float | None = None
    slice_mm: float | None = None
    pitch: float | None = None
    modulation: float | None = None
    patient_mm: float = 200.0


@dataclass(frozen=True)
class ImageQuality:
    """Image quality of one protocol.

    Attributes:
        noise: noise in the centre of a patient made of water, HU
        cnr: contrast-to-noise ratio of a 20 HU lesion
        mtf50: frequency at 50 % modulation transfer, 1/mm
        nps_f: mean frequency of the noise power spectrum, 1/mm
        iodine: enhancement by 1 mg/ml of iodine, HU
        iodine_cnr: its contrast-to-noise ratio
        bone: CT number of solid cortical bone, HU
    """

    noise: float
    cnr: float
    mtf50: float
    nps_f: float
    iodine: float
    iodine_cnr: float
    bone: float


@dataclass(frozen=True)
class WhatIfPrediction:
    """Predicted effect of a change of the protocol.

    Attributes:
        scanner: the changed protocol
        dose: CTDIvol relative to the present one
        wear: tube damage per exam relative to the present one
        life: remaining tube life after the change, days, None if the load is unknown
        gained_days: change of the median remaining life, days, None if the load is unknown
        notes: assumptions and limits of the prediction
    """

    scanner: Scanner
    before: ImageQuality
    after: ImageQuality
    dose: float
    wear: float
    life: RemainingLife | None
    gained_days: float | None
    notes: tuple[str, ...]


def predict_from_state(
    state: DeviceState, question: WhatIfQuestion, kernels: Mapping[str, Kernel] | None = None
) -> WhatIfPrediction:
    """Predict the effect of a change from the device state of a twin.

    Args:
        kernels: added kernels by name

    Raises:
        ScenarioError: E118 with the reason, if the model does not cover the scanner or the change
    """
    now = read_clinical_protocol(state, kernels)
    tube = estimate_aged_tube(state, state.tube.t)
    return predict_protocol_change(now, question, tube, state.get("tube.per_day"))


def predict_protocol_change(
    now: Scanner, question: WhatIfQuestion, tube: Tube | None = None, per_day: float | None = None
) -> WhatIfPrediction:
    """Predict the effect of a change of the protocol.

    Args:
        now: present protocol
        tube: the X-ray tube, None if unknown
        per_day: mean tube damage per device day, equivalent seconds, None if unknown

    Raises:
        ScenarioError: E118 if the model does not cover the change
    """
    then = apply_protocol_question(now, question)
    before, after = (_scan_patient(scanner, question.patient_mm) for scanner in (now, then))
    dose = after.mas / before.mas * (then.kvp / now.kvp) ** CTDI_POWER
    exponent = (tube or Tube()).wear.exponent
    # of the reference patient: current and voltage set the power, the pitch the exposure time
    wear = (then.dose / now.dose * then.kvp / now.kvp) ** exponent * now.pitch / then.pitch
    life = gained = None
    if tube is not None and per_day:
        life = tube.remaining_life(per_day * wear)
        gained = life.p50 - tube.remaining_life(per_day).p50
    return WhatIfPrediction(
        then,
        _predict_image_quality(before),
        _predict_image_quality(after),
        dose,
        wear,
        life,
        gained,
        _list_caveats(now, then, question.patient_mm),
    )


def read_clinical_protocol(
    state: DeviceState, kernels: Mapping[str, Kernel] | None = None
) -> Scanner:
    """Return the clinical protocol in a device state.

    Its kernel is the one of the same name in `kernels`, else the built-in one of its group.

    Raises:
        ScenarioError: E118 if a value is missing or the model does not cover the protocol
    """
    paths = ("config.kvp", "config.mas", "config.slice_mm", "config.kernel_group")
    kvp, mas, slice_mm, kernel = map(state.get, paths)
    # older Siemens and Philips headers have no pitch, but mA s / pitch
    pitch, effective = state.get("config.pitch"), state.get("config.mas_effective")
    if effective:
        pitch = pitch or (mas / effective if mas else 1.0)
        mas = mas or effective * pitch
    values = zip(paths, (kvp, mas, slice_mm, kernel), strict=True)
    missing = [path for path, value in values if value is None]
    if missing:
        raise ScenarioError(
            codes.OUT_OF_RANGE,
            "unknown values of this scanner: " + ", ".join(missing),
            fix="what-if needs them from image headers or the scenario",
        )
    recon = str(state.get("config.recon", "filtered backprojection")).lower()
    if recon not in ("filtered backprojection", "fbp", ""):
        raise ScenarioError(
            codes.OUT_OF_RANGE,
            "this scanner uses iterative or deep learning reconstruction, which the noise model"
            " does not cover",
            fix="ask about a scanner with filtered backprojection",
        )
    if kernel == "unknown":
        fix = "add its name with `twin watch --kernels FILE`; that counts from the next series on"
        raise ScenarioError(codes.OUT_OF_RANGE, "the kernel of this scanner is not known", fix=fix)
    name = state.get("config.kernel")
    scanner = Scanner(
        kernel=name if kernels and name in kernels else kernel,
        kernels=kernels or {},
        kvp=float(kvp),
        mas=float(mas),
        slice_mm=float(slice_mm),
        pitch=float(pitch or 1.0),
        modulation=state.get("config.modulation_strength", 0.0),
        reference_mm=state.get("config.reference_mm", Scanner.reference_mm),
    )
    acquisition.check_scanner_settings(scanner)
    return scanner


def apply_protocol_question(now: Scanner, question: WhatIfQuestion) -> Scanner:
    """Return the changed protocol.

    Raises:
        ScenarioError: E118 if it is outside the range of the model
    """
    then = replace(
        now,
        dose=now.dose * question.dose,
        kernel=now.kernel if question.kernel is None else question.kernel,
        kvp=now.kvp if question.kvp is None else question.kvp,
        slice_mm=now.slice_mm if question.slice_mm is None else question.slice_mm,
        pitch=now.pitch if question.pitch is None else question.pitch,
        modulation=now.modulation if question.modulation is None else question.modulation,
    )
    acquisition.check_scanner_settings(then)
    for name, value, low, high in (
        ("slice_mm", then.slice_mm, TYPICAL_GEOMETRY.sample_mm, 10.0),
        ("mas", then.mas * then.dose, 1.0, 1000.0),
        ("pitch", then.pitch, MIN_PITCH, MAX_PITCH),
        ("modulation", then.modulation, 0.0, 1.0),
        ("patient_mm", question.patient_mm, 100.0, 500.0),
    ):
        if not low <= value <= high:
            raise ScenarioError(
                codes.OUT_OF_RANGE,
                f"{name} = {value:g} is outside the range of the model",
                fix=f"allowed: {low:g}..{high:g}",
            )
    return then


def _scan_patient(scanner: Scanner, diameter_mm: float) -> PhantomProtocol:
    """Return the protocol of a cylinder of water, with the tube load that the scanner chooses.

    Raises:
        ScenarioError: E118 if too few photons would reach the detector
    """
    mu = acquisition.water_mu(scanner.kvp)
    scanner = replace(scanner, mas=scanner.mas * compute_current_factor(scanner, diameter_mm, mu))
    photons = acquisition.photons_in_air(scanner) * math.exp(-mu * diameter_mm)
    if photons < MIN_PHOTONS:
        raise ScenarioError(
            codes.OUT_OF_RANGE,
            f"only {photons:.0f} photons per ray pass through {diameter_mm / 10:g} cm of water",
            fix=f"choose a higher dose or voltage; the model needs {MIN_PHOTONS:g}",
        )
    return replace(PhantomProtocol.from_scanner(scanner), diameter_mm=diameter_mm)


def _predict_image_quality(protocol: PhantomProtocol) -> ImageQuality:
    noise = predict_phantom_noise(protocol)
    return ImageQuality(
        noise=noise,
        cnr=LESION_HU / noise,
        mtf50=acquisition.compute_mtf50(protocol.curve),
        nps_f=acquisition.compute_mean_nps_frequency(protocol.curve),
        iodine=compute_iodine_hu(protocol.kvp),
        iodine_cnr=compute_iodine_hu(protocol.kvp) / noise,
        bone=compute_bone_hu(protocol.kvp),
    )


def _list_caveats(now: Scanner, then: Scanner, patient_mm: float) -> tuple[str, ...]:
    notes = [f"noise and CNR: {patient_mm / 10:g} cm of water, filtered backprojection"]
    if now.modulation or then.modulation:
        notes.append(f"mAs and tube wear: those of a patient of {now.reference_mm / 10:g} cm")
    if then.kvp != now.kvp:
        notes.append("CTDIvol ~ mAs kVp^2.5; the contrast of iodine and bone is that in 20 cm")
    if "lung" in (now.curve, then.curve):
        notes.append("kernel lung is computed as bone, the model has no curve for it")
    return tuple(notes)


def tabulate_prediction(prediction: WhatIfPrediction) -> list[tuple[str, float, float]]:
    """Return rows (name, value now, value after the change); relative values are 1 now."""
    before, after = asdict(prediction.before), asdict(prediction.after)
    return [
        *((name, float(before[name]), float(after[name])) for name in before),
        ("CTDIvol, relative", 1.0, prediction.dose),
        ("tube wear per exam, relative", 1.0, prediction.wear),
    ]
