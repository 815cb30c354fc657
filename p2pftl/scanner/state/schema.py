"""Schema of the device state: every path with its unit and title."""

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
        title: name of the value in `p2pftl twin show`
    """

    unit: str
    title: str


def _parse_state_fields(text: str) -> dict[str, StateField]:
    """Parse lines of the form `path | unit | title`."""
    fields = {}
    for line in text.strip().splitlines():
        path, unit, title = (part.strip() for part in line.split("|"))
        fields[path] = StateField(unit, title)
    return fields


STATE_SCHEMA = _parse_state_fields("""
attributes.vendor             |          | manufacturer
attributes.model              |          | model name
attributes.serial_hmac        |          | keyed hash of the serial number
attributes.installed          | s        | time of installation
attributes.manufactured       | s        | time of manufacture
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
config.kernel                 |          | reconstruction kernel
config.kernel_group           |          | kernel group
config.kvp                    | kV       | tube voltage
config.ma                     | mA       | tube current
config.mas                    | mAs      | tube load per rotation
config.mas_effective          | mAs      | effective tube load
config.dose                   |          | dose relative to the reference
config.rotation_s             | s        | time of one rotation
config.exposure_ms            | ms       | exposure time from the header
config.exposure_header        |          | Exposure (0018,1152), vendor's unit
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
config.recon                  |          | reconstruction method
config.filter                 |          | beam filter
config.focal_mm               | mm       | focal spots
config.modulation             |          | tube current modulation
config.modulation_strength    |          | modulation strength (1: constant noise)
config.reference_mm           | mm       | reference diameter of the modulation
config.ctdi_mGy               | mGy      | CTDIvol of the last exam's main scan
config.ctdi_phantom           |          | CTDI phantom
config.dlp_mGy_cm             | mGy cm   | total DLP of the last exam
config.ssde_mGy               | mGy      | size specific dose estimate
config.wed_mm                 | mm       | water equivalent diameter
calibration.last_air          | s        | last air calibration
calibration.last_water        | s        | last water calibration
calibration.last_detector     | s        | last detector calibration
calibration.last_any          | s        | last calibration of any kind
calibration.offset_hu         | HU       | known calibration offset
calibration.gain              |          | known gain error
calibration.source            |          | source of the calibration data
tube.heat_J                   | J        | heat in the anode
tube.heat_share               |          | share of the heat capacity in use
tube.heat_peak                |          | peak of that share on the last day
tube.scan_s                   | s        | total exposure time
tube.mAs                      | mAs      | total load
tube.energy_J                 | J        | total energy
tube.exposures                |          | exposures
tube.arcs                     |          | arcs
tube.damage                   | s        | wear, as equivalent scan seconds
tube.output                   |          | relative output, from the wear model
tube.output_hat               |          | relative output, from image noise
tube.output_sd                |          | standard error of that output
tube.per_day                  | s        | mean wear per day
tube.rul_days.p10             | d        | remaining life, 10th percentile
tube.rul_days.p50             | d        | remaining life, median
tube.rul_days.p90             | d        | remaining life, 90th percentile
tube.installed                | s        | time of installation
tube.number                   |          | tube number (1: the first)
tube.source                   |          | source of the exposures
qa.baseline.mean              | HU       | water mean of the baseline
qa.baseline.sd                | HU       | water noise of the baseline
qa.baseline.n                 |          | phantoms in the baseline
qa.last.mean                  | HU       | water mean
qa.last.sd                    | HU       | water noise
qa.last.unif                  | HU       | uniformity (edge against centre)
qa.last.air                   | HU       | air mean
qa.last.ring                  | HU       | ring index
qa.last.mtf50                 | 1/mm     | MTF50
qa.last.nps_f                 | 1/mm     | mean frequency of the NPS
qa.last.sd_expected           | HU       | noise predicted by the model
qa.last.t                     | s        | last phantom scan
qa.cusum.up                   |          | CUSUM of the water mean, upward
qa.cusum.dn                   |          | CUSUM of the water mean, downward
qa.ewma                       |          | EWMA of ln(noise / baseline)
qa.alarms                     |          | control charts in alarm
qa.protocol                   |          | protocol of these values
qa.status                     |          | status
qa.reason                     |          | reason for the status
qa.last_pass                  | s        | last phantom that passed
health.calibration            |          | calibration
health.noise                  |          | noise
health.uniformity             |          | uniformity
health.tube                   |          | tube life
health.data_freshness         |          | recency of the last phantom
health.reason                 |          | summary
lifecycle.state               |          | state
lifecycle.since               | s        | since
lifecycle.reason              |          | reason
lifecycle.passes              |          | phantoms passed in a row
sync.last_header              | s        | time of the last image
sync.last_rdsr                | s        | time of the last dose report
sync.last_qa                  | s        | time of the last phantom
sync.lag_s                    | s        | age of the last image on arrival
sync.noise_residual_pct       | %        | measured minus predicted noise
sync.gaps                     |          | events missing from dose reports
sync.images                   |          | images counted
sync.studies                  |          | series counted
sync.phantoms                 |          | phantom images counted
sync.duplicates               |          | images received more than once
sync.refused                  |          | files that could not be read
sync.missing                  |          | attributes missing in the headers
learning.fingerprint          |          | image quality fingerprint
learning.q                    |          | weight among peers (0 to 1)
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
