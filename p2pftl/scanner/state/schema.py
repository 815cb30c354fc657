"""Schema of the device state: every path with its unit and description."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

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
    """

    unit: str
    about: str


def _parse_state_fields(text: str) -> dict[str, StateField]:
    """Parse lines of the form `path | unit | about`."""
    fields = {}
    for line in text.strip().splitlines():
        path, unit, about = (part.strip() for part in line.split("|"))
        fields[path] = StateField(unit, about)
    return fields


STATE_SCHEMA = _parse_state_fields("""
attributes.vendor             |          | manufacturer: SIEMENS, GE, PHILIPS, TOSHIBA or OTHER
attributes.model              |          | model name
attributes.serial_hmac        |          | keyed hash of the serial number, private
attributes.installed          | s        | time of installation, private
attributes.manufactured       | s        | time of manufacture, private
attributes.detector.sid       | mm       | distance from source to isocentre
attributes.detector.sdd       | mm       | distance from source to detector
attributes.detector.rows      |          | detector rows
attributes.detector.pitch     | mm       | size of a detector cell
attributes.detector.views     |          | views per rotation
attributes.tube.type          |          | tube type
attributes.tube.sources       |          | X-ray sources
attributes.tube.cap_MHU       | MHU      | anode heat capacity
attributes.tube.cool_MHU_min  | MHU/min  | largest cooling rate
attributes.tube.power_kW      | kW       | generator power
config.software               |          | software version
config.kernel                 |          | reconstruction kernel, vendor's name
config.kernel_group           |          | soft, standard, lung, bone or unknown
config.kvp                    | kV       | tube voltage
config.ma                     | mA       | tube current
config.mas                    | mAs      | tube load per rotation
config.mas_effective          | mAs      | tube load per rotation divided by pitch
config.dose                   |          | dose relative to the reference protocol
config.rotation_s             | s        | time of one rotation
config.exposure_ms            | ms       | exposure time from the header
config.exposure_header        |          | Exposure (0018,1152) from the header, unit depends on vendor
config.slice_mm               | mm       | slice thickness
config.spacing_mm             | mm       | distance between slices
config.collimation_mm         | mm       | total collimation
config.collimation_single_mm  | mm       | collimation of one row
config.pitch                  |          | spiral pitch factor
config.table_speed            | mm/s     | table speed
config.table_feed             | mm       | table feed per rotation
config.fov                    | mm       | reconstruction diameter
config.collection_mm          | mm       | data collection diameter
config.pixel_mm               | mm       | pixel spacing
config.size                   |          | pixels per side
config.recon                  |          | filtered backprojection, iterative or deep learning
config.filter                 |          | beam filter
config.focal_mm               | mm       | focal spots
config.modulation             |          | tube current modulation
config.modulation_strength    |          | 0 for a fixed tube current, 1 for constant noise
config.reference_mm           | mm       | water equivalent diameter at which the tube load is config.mas
config.ctdi_mGy               | mGy      | CTDIvol of the main scan of the newest exam
config.ctdi_phantom           |          | phantom that CTDIvol refers to: head or body
config.dlp_mGy_cm             | mGy cm   | total dose length product of the newest exam
config.ssde_mGy               | mGy      | size specific dose estimate
config.wed_mm                 | mm       | water equivalent diameter
calibration.last_air          | s        | time of the last air calibration
calibration.last_water        | s        | time of the last water calibration
calibration.last_detector     | s        | time of the last detector calibration
calibration.last_any          | s        | time of the last calibration of any kind
calibration.offset_hu         | HU       | known calibration offset
calibration.gain              |          | known gain error
calibration.source            |          | source of the calibration data
tube.heat_J                   | J        | heat in the anode
tube.heat_share               |          | anode heat relative to the heat capacity
tube.heat_peak                |          | highest heat_share of the last day
tube.scan_s                   | s        | exposure time of this tube
tube.mAs                      | mAs      | load of this tube
tube.energy_J                 | J        | energy of this tube
tube.exposures                |          | exposures of this tube
tube.arcs                     |          | arcs of this tube
tube.damage                   | s        | wear, as equivalent scan seconds
tube.output                   |          | relative output, from the wear model
tube.output_hat               |          | relative output, estimated from image noise
tube.output_sd                |          | standard error of output_hat
tube.per_day                  | s        | mean damage per device day
tube.rul_days.p10             | d        | remaining life, 10th percentile
tube.rul_days.p50             | d        | remaining life, median
tube.rul_days.p90             | d        | remaining life, 90th percentile
tube.installed                | s        | time when this tube was installed
tube.number                   |          | number of this tube, 1 for the first
tube.source                   |          | rdsr, header or sim
qa.baseline.mean              | HU       | water mean of the baseline phantoms
qa.baseline.sd                | HU       | water noise of the baseline phantoms
qa.baseline.n                 |          | phantoms in the baseline
qa.last.mean                  | HU       | mean at the centre of the water phantom
qa.last.sd                    | HU       | noise at the centre of the water phantom
qa.last.unif                  | HU       | largest difference between edge and centre
qa.last.air                   | HU       | mean of air
qa.last.ring                  | HU       | ring index
qa.last.mtf50                 | 1/mm     | frequency at 50 % modulation transfer
qa.last.nps_f                 | 1/mm     | mean frequency of the noise power spectrum
qa.last.sd_expected           | HU       | noise predicted by the model
qa.last.t                     | s        | time of the phantom scan
qa.cusum.up                   |          | CUSUM of the water mean, upward
qa.cusum.dn                   |          | CUSUM of the water mean, downward
qa.ewma                       |          | EWMA of ln(sd / baseline)
qa.alarms                     |          | control charts in alarm
qa.protocol                   |          | protocol of a real scanner that baseline, last and charts belong to
qa.status                     |          | pass, warn, fail or stale
qa.reason                     |          | reason for the status
qa.last_pass                  | s        | time of the last phantom that passed
health.calibration            |          | 1: as new, 0: at the limit or beyond
health.noise                  |          | 1: as new, 0: at the limit or beyond
health.uniformity             |          | 1: as new, 0: at the limit or beyond
health.tube                   |          | 1: as new, 0: at the end of its life
health.data_freshness         |          | 1: phantom of today, 0: too old
health.reason                 |          | the lowest health value, or good
lifecycle.state               |          | lifecycle state
lifecycle.since               | s        | time when the state was entered
lifecycle.reason              |          | why the state was entered
lifecycle.passes              |          | phantoms passed in a row in this state
sync.last_header              | s        | time of the last image
sync.last_rdsr                | s        | time of the last dose report
sync.last_qa                  | s        | time of the last phantom
sync.lag_s                    | s        | age of the last image on arrival
sync.noise_residual_pct       | %        | measured minus predicted noise, relative
sync.gaps                     |          | events missing from dose reports
sync.images                   |          | images counted
sync.studies                  |          | series counted
sync.phantoms                 |          | phantom images counted
sync.duplicates               |          | images received more than once
sync.refused                  |          | files that could not be read
sync.missing                  |          | attributes missing in the headers
learning.fingerprint          |          | ln sd, nps_f, mtf50, ln T, kVp/20, unif
learning.q                    |          | weight of this device among its peers, 0 to 1
learning.model_version        |          | rounds completed
learning.trained_on           |          | training samples, rounded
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
