"""Schema of the device state: every path with its unit and type (SCANNER_TWIN.md, sections 1, 2)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

FieldKind = Literal["double", "integer", "string", "boolean", "array"]
FactSource = Literal["header", "rdsr", "qa", "log", "manual", "sim"]
ValueQuality = Literal["measured", "derived", "assumed", "missing"]

SOURCES: tuple[FactSource, ...] = ("header", "rdsr", "qa", "log", "manual", "sim")
QUALITIES: tuple[ValueQuality, ...] = ("measured", "derived", "assumed", "missing")
FEATURES = (
    "config",
    "calibration",
    "tube",
    "qa",
    "health",
    "maintenance",
    "lifecycle",
    "sync",
    "learning",
)
# excluded from exports unless the user asks for them
PRIVATE_PATHS = ("attributes.serial_hmac", "attributes.installed", "attributes.manufactured")


@dataclass(frozen=True)
class StateField:
    """Definition of one value in the device state.

    Attributes:
        unit: unit of the value, "" for none
        kind: type of the value, as a DTDL schema name
        about: short description
    """

    unit: str
    kind: FieldKind
    about: str


def _parse_state_fields(text: str) -> dict[str, StateField]:
    """Parse lines of the form `path | unit | kind | about`."""
    fields = {}
    for line in text.strip().splitlines():
        path, unit, kind, about = (part.strip() for part in line.split("|"))
        assert kind in ("double", "integer", "string", "boolean", "array")
        fields[path] = StateField(unit, kind, about)  # type: ignore[arg-type]
    return fields


STATE_SCHEMA = _parse_state_fields("""
attributes.vendor             |          | string  | manufacturer: SIEMENS, GE, PHILIPS, TOSHIBA or OTHER
attributes.model              |          | string  | model name
attributes.serial_hmac        |          | string  | keyed hash of the serial number, private
attributes.installed          | s        | double  | time of installation, private
attributes.manufactured       | s        | double  | time of manufacture, private
attributes.detector.sid       | mm       | double  | distance from source to isocentre
attributes.detector.sdd       | mm       | double  | distance from source to detector
attributes.detector.rows      |          | integer | detector rows
attributes.detector.pitch     | mm       | double  | size of a detector cell
attributes.detector.views     |          | integer | views per rotation
attributes.tube.type          |          | string  | tube type
attributes.tube.sources       |          | integer | X-ray sources
attributes.tube.cap_MHU       | MHU      | double  | anode heat capacity
attributes.tube.cool_MHU_min  | MHU/min  | double  | largest cooling rate
attributes.tube.power_kW      | kW       | double  | generator power
config.software               |          | string  | software version
config.kernel                 |          | string  | reconstruction kernel, vendor's name
config.kernel_group           |          | string  | soft, standard, lung, bone or unknown
config.kvp                    | kV       | double  | tube voltage
config.ma                     | mA       | double  | tube current
config.mas                    | mAs      | double  | tube load per rotation
config.mas_effective          | mAs      | double  | tube load per rotation divided by pitch
config.dose                   |          | double  | dose relative to the reference protocol
config.rotation_s             | s        | double  | time of one rotation
config.exposure_ms            | ms       | double  | exposure time from the header
config.exposure_header        |          | double  | Exposure (0018,1152) from the header, unit depends on vendor
config.slice_mm               | mm       | double  | slice thickness
config.spacing_mm             | mm       | double  | distance between slices
config.collimation_mm         | mm       | double  | total collimation
config.collimation_single_mm  | mm       | double  | collimation of one row
config.pitch                  |          | double  | spiral pitch factor
config.table_speed            | mm/s     | double  | table speed
config.table_feed             | mm       | double  | table feed per rotation
config.fov                    | mm       | double  | reconstruction diameter
config.collection_mm          | mm       | double  | data collection diameter
config.pixel_mm               | mm       | double  | pixel spacing
config.size                   |          | integer | pixels per side
config.recon                  |          | string  | filtered backprojection, iterative or deep learning
config.filter                 |          | string  | beam filter
config.focal_mm               | mm       | array   | focal spots
config.modulation             |          | string  | tube current modulation
config.modulation_strength    |          | double  | 0 for a fixed tube current, 1 for constant noise
config.reference_mm           | mm       | double  | water equivalent diameter at which the tube load is config.mas
config.ctdi_mGy               | mGy      | double  | CTDIvol of the main scan of the newest exam
config.ctdi_phantom           |          | string  | phantom that CTDIvol refers to: head or body
config.dlp_mGy_cm             | mGy cm   | double  | total dose length product of the newest exam
config.ssde_mGy               | mGy      | double  | size specific dose estimate
config.wed_mm                 | mm       | double  | water equivalent diameter
calibration.last_air          | s        | double  | time of the last air calibration
calibration.last_water        | s        | double  | time of the last water calibration
calibration.last_detector     | s        | double  | time of the last detector calibration
calibration.last_any          | s        | double  | time of the last calibration of any kind
calibration.offset_hu         | HU       | double  | known calibration offset
calibration.gain              |          | double  | known gain error
calibration.source            |          | string  | source of the calibration data
tube.heat_J                   | J        | double  | heat in the anode
tube.heat_share               |          | double  | anode heat relative to the heat capacity
tube.heat_peak                |          | double  | highest heat_share of the last day
tube.scan_s                   | s        | double  | exposure time of this tube
tube.mAs                      | mAs      | double  | load of this tube
tube.energy_J                 | J        | double  | energy of this tube
tube.exposures                |          | integer | exposures of this tube
tube.arcs                     |          | integer | arcs of this tube
tube.damage                   | s        | double  | wear, as equivalent scan seconds
tube.output                   |          | double  | relative output, from the wear model
tube.output_hat               |          | double  | relative output, estimated from image noise
tube.output_sd                |          | double  | standard error of output_hat
tube.per_day                  | s        | double  | mean damage per device day
tube.rul_days.p10             | d        | double  | remaining life, 10th percentile
tube.rul_days.p50             | d        | double  | remaining life, median
tube.rul_days.p90             | d        | double  | remaining life, 90th percentile
tube.installed                | s        | double  | time when this tube was installed
tube.number                   |          | integer | number of this tube, 1 for the first
tube.source                   |          | string  | rdsr, header or sim
qa.baseline.mean              | HU       | double  | water mean of the baseline phantoms
qa.baseline.sd                | HU       | double  | water noise of the baseline phantoms
qa.baseline.n                 |          | integer | phantoms in the baseline
qa.last.mean                  | HU       | double  | mean at the centre of the water phantom
qa.last.sd                    | HU       | double  | noise at the centre of the water phantom
qa.last.unif                  | HU       | double  | largest difference between edge and centre
qa.last.air                   | HU       | double  | mean of air
qa.last.ring                  | HU       | double  | ring index
qa.last.mtf50                 | 1/mm     | double  | frequency at 50 % modulation transfer
qa.last.nps_f                 | 1/mm     | double  | mean frequency of the noise power spectrum
qa.last.sd_expected           | HU       | double  | noise predicted by the model
qa.last.t                     | s        | double  | time of the phantom scan
qa.cusum.up                   |          | double  | CUSUM of the water mean, upward
qa.cusum.dn                   |          | double  | CUSUM of the water mean, downward
qa.ewma                       |          | double  | EWMA of ln(sd / baseline)
qa.alarms                     |          | array   | control charts in alarm
qa.protocol                   |          | string  | protocol of a real scanner that baseline, last and charts belong to
qa.status                     |          | string  | pass, warn, fail or stale
qa.reason                     |          | string  | reason for the status
qa.last_pass                  | s        | double  | time of the last phantom that passed
health.calibration            |          | double  | 1: as new, 0: at the limit or beyond
health.noise                  |          | double  | 1: as new, 0: at the limit or beyond
health.uniformity             |          | double  | 1: as new, 0: at the limit or beyond
health.tube                   |          | double  | 1: as new, 0: at the end of its life
health.data_freshness         |          | double  | 1: phantom of today, 0: too old
health.reason                 |          | string  | the lowest health value, or good
maintenance.flag              |          | string  | why the scanner should be checked, empty if no flag is raised
lifecycle.state               |          | string  | lifecycle state
lifecycle.since               | s        | double  | time when the state was entered
lifecycle.reason              |          | string  | why the state was entered
lifecycle.passes              |          | integer | phantoms passed in a row in this state
sync.last_header              | s        | double  | time of the last image
sync.last_rdsr                | s        | double  | time of the last dose report
sync.last_qa                  | s        | double  | time of the last phantom
sync.lag_s                    | s        | double  | age of the last image on arrival
sync.noise_residual_pct       | %        | double  | measured minus predicted noise, relative
sync.gaps                     |          | integer | events missing from dose reports
sync.images                   |          | integer | images counted
sync.studies                  |          | integer | series counted
sync.phantoms                 |          | integer | phantom images counted
sync.duplicates               |          | integer | images received more than once
sync.refused                  |          | integer | files that could not be read
sync.missing                  |          | array   | attributes missing in the headers
learning.fingerprint          |          | array   | ln sd, nps_f, mtf50, ln T, kVp/20, unif
learning.q                    |          | double  | weight of this device among its peers, 0 to 1
learning.model_version        |          | integer | rounds completed
learning.trained_on           |          | integer | training samples, rounded
""")

# values that are points in time on the twin's clock, not durations
TIMESTAMP_PATHS = frozenset(
    {
        "attributes.installed",
        "attributes.manufactured",
        "calibration.last_air",
        "calibration.last_water",
        "calibration.last_detector",
        "calibration.last_any",
        "tube.installed",
        "qa.last.t",
        "qa.last_pass",
        "lifecycle.since",
        "sync.last_header",
        "sync.last_rdsr",
        "sync.last_qa",
    }
)
