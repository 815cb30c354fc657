from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.dicom.dicom_file import open_dicom_file
from p2pftl.hospital.readers.headers import (
    NUMERIC_ATTRIBUTES,
    AcquisitionParameters,
    parse_dicom_datetime,
    read_frames,
)
from p2pftl.scanner.header_text import HashSalt, clean_model_name, clean_software_version
from p2pftl.scanner.synthetic.dicom_write import VENDOR_PROFILES, DicomStudy, write_slice
from tests.support.cases import slow
from tests.support.data.ct_file import (
    BIG_ENDIAN,
    DEFLATED,
    EXPLICIT,
    IMPLICIT,
    SECRET,
    encode,
    text,
)
from tests.support.data.wording import has_parts
from tests.support.scanner.ct_headers import (
    CTDI,
    CURRENT,
    DATE,
    EXPOSURE,
    HOUR,
    KERNEL,
    KVP,
    MODEL,
    ROTATION,
    SERIAL,
    SOFTWARE,
    SPEED,
    STATION,
    TIME,
    double,
    drop,
    image,
)

SALT = HashSalt(b"k" * 32)


def read_file_header(path: Path, salt: HashSalt = SALT) -> AcquisitionParameters:
    with open_dicom_file(path, "here") as file:
        return read_frames(file, "here", salt)[0]


def test_header_reader_extracts_scanner_configuration_and_dose(tmp_path: Path) -> None:
    found = read_file_header(drop(tmp_path, "a", image(z=3.0)))
    assert found.get("config.kvp") == 120
    assert found.get("config.ma") == 200
    assert found.get("config.kernel") == "B70f"
    assert found.get("config.kernel_group") == "bone"
    assert found.get("config.slice_mm") == 1.5
    assert found.get("config.ctdi_mGy") == 7.5
    assert found.get("config.software") == "syngo CT 2006G"
    assert found.derived["config.mas"] == 200 * 0.5  # SIEMENS: ExposureTime is that of one rotation
    assert found.derived["config.mas_effective"] == 80
    assert found.device.vendor == "SIEMENS"
    assert found.device.model == "Sensation 10"
    assert found.helical is True
    assert found.z == 3.0
    assert found.t == 1709201700.0  # 2024-02-29 10:15 UTC


@pytest.mark.parametrize("syntax", [EXPLICIT, IMPLICIT, DEFLATED])
def test_header_reader_gives_same_result_across_transfer_syntaxes(
    tmp_path: Path, syntax: str
) -> None:
    path = tmp_path / "a"
    path.write_bytes(encode(image(), syntax))
    assert read_file_header(path) == read_file_header(drop(tmp_path, "b", image()))


def test_header_reader_parses_big_endian_doubles(tmp_path: Path) -> None:
    tags = image(tags={CTDI: ("FD", double(7.5)[::-1]), SPEED: None, 0x00189311: None})
    path = tmp_path / "a"
    path.write_bytes(encode(tags, BIG_ENDIAN))
    assert read_file_header(path).get("config.ctdi_mGy") == 7.5


@pytest.mark.parametrize(
    "tag",
    [KVP, CURRENT, TIME, EXPOSURE, CTDI, SPEED, KERNEL, SOFTWARE, MODEL, SERIAL, STATION, DATE],
)
def test_header_reader_returns_none_not_zero_for_missing_tags(tmp_path: Path, tag: int) -> None:
    whole, without = (
        read_file_header(drop(tmp_path, "a", image())),
        read_file_header(drop(tmp_path, "b", image(tags={tag: None}))),
    )
    assert 0 not in [*without.values.values(), *without.derived.values(), without.t]
    lost = {
        path
        for path in whole.values
        if whole.values[path] is not None and without.values[path] is None
    }
    assert len(lost) == (2 if tag == KERNEL else 0 if tag in (MODEL, SERIAL, STATION, DATE) else 1)
    if tag == DATE:
        assert without.t is None
    if tag == MODEL:
        assert without.device.model is None


@pytest.mark.parametrize("tag", [KVP, CURRENT, TIME, EXPOSURE])
@pytest.mark.parametrize("zero", ["0", "0.0", "", " "])
def test_header_reader_treats_zero_or_empty_value_as_missing(
    tmp_path: Path, tag: int, zero: str
) -> None:
    found = read_file_header(
        drop(tmp_path, "a", image(tags={tag: ("DS" if tag == KVP else "IS", text(zero))}))
    )
    path = next(path for path, number in NUMERIC_ATTRIBUTES.items() if number.tag == tag)
    assert found.values[path] is None


@pytest.mark.parametrize(
    "nonsense", [SECRET, "-120", "1e9", "nan", "inf", "1_2_0", "120,5", "0x78", "१२०", "1e999"]
)
def test_header_reader_drops_and_reports_invalid_numeric_value(
    tmp_path: Path, nonsense: str
) -> None:
    found = read_file_header(drop(tmp_path, "a", image(tags={KVP: ("DS", text(nonsense))})))
    assert (found.get("config.kvp"), found.get("config.ma")) == (None, 200)
    assert [has_parts(odd, "KVP (0018,0060)", "20..200 kV") for odd in found.odd_values] == [True]


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -1.0, 1e300])
def test_header_reader_drops_non_finite_or_out_of_range_doubles(
    tmp_path: Path, value: float
) -> None:
    found = read_file_header(drop(tmp_path, "a", image(tags={CTDI: ("FD", double(value))})))
    assert found.get("config.ctdi_mGy") is None
    assert [has_parts(odd, "(0018,9345)", "0.001..5000 mGy") for odd in found.odd_values] == [True]


def test_header_reader_leaks_no_free_text(tmp_path: Path) -> None:
    every = {
        tag: ("LO", text(SECRET))
        for tag in (
            MODEL,
            SOFTWARE,
            STATION,
            SERIAL,
            0x00181160,
            0x00189323,
            0x00180022,
            0x00189769,
            KERNEL,
        )
    }
    every |= {
        tag: ("DA", text(SECRET)) for tag in (DATE, 0x00080021, 0x00080023, 0x00181200, 0x00181205)
    } | {HOUR: ("TM", text(SECRET))}
    found = read_file_header(
        drop(
            tmp_path,
            "a",
            image(
                tags={**every, 0x00181190: ("DS", text(SECRET)), 0x00083010: ("UI", text(SECRET))}
            ),
        )
    )
    assert SECRET not in f"{found}"
    assert found.device.model == f"unknown-{SALT.hash_text('model', SECRET)[:8]}"
    assert found.values["config.filter"] == "other"
    assert found.t is None


def test_header_identifier_hashes_depend_on_secret_key(tmp_path: Path) -> None:
    path = drop(tmp_path, "a", image())
    one, other = read_file_header(path), read_file_header(path, HashSalt(b"q" * 32))
    for name in ("instance", "series", "study"):
        assert getattr(one, name) != getattr(other, name)
    assert one.device.key != other.device.key
    assert "kkk" not in repr(SALT)


def test_scanner_identity_uses_serial_number_then_station_name(tmp_path: Path) -> None:
    def key(**tags: object) -> str:
        return read_file_header(
            drop(
                tmp_path,
                "a",
                image(
                    tags={
                        SERIAL: None,
                        STATION: None,
                        **{int(k[1:], 16): v for k, v in tags.items()},
                    }
                ),
            )
        ).device.key

    serial, station = f"x{SERIAL:x}", f"x{STATION:x}"
    one, two = ("LO", text("1")), ("LO", text("2"))
    assert key(**{serial: one}) == key(**{serial: one, station: two})
    assert key(**{serial: one}) != key(**{serial: two})
    assert key(**{station: one}) != key(**{station: two})
    assert key(**{station: one}) != key(**{serial: one})
    assert key() == key()
    assert read_file_header(
        drop(tmp_path, "a", image(tags={SERIAL: None, STATION: None}))
    ).device.anonymous


@pytest.mark.parametrize("vendor", VENDOR_PROFILES)
def test_synthetic_dicom_header_round_trips_for_each_vendor(tmp_path: Path, vendor: str) -> None:
    scanner = AcquisitionSettings(vendor=vendor, kernel="bone", kvp=100, mas=150, slice_mm=2)  # type: ignore[arg-type]
    write_slice(
        tmp_path / "a.dcm",
        np.zeros((16, 16), np.float32),
        scanner,
        DicomStudy("p", ("x",), "F", 50),
        1,
        12.0,
        0.7,
    )
    found = read_file_header(tmp_path / "a.dcm")
    assert found.device.vendor == vendor
    assert found.device.model == VENDOR_PROFILES[vendor].model
    assert found.values["config.software"] == VENDOR_PROFILES[vendor].software
    assert (
        found.get("config.kvp"),
        found.get("config.kernel_group"),
        found.get("config.slice_mm"),
    ) == (100, "bone", 2)
    # PHILIPS says no rotation time
    assert found.get("config.mas") == (None if vendor == "PHILIPS" else pytest.approx(150))
    assert (
        found.values["attributes.tube.power_kW"]
        == {"SIEMENS": 40, "GE": 48, "PHILIPS": 48, "TOSHIBA": None}[vendor]
    )
    assert found.values["config.focal_mm"] == list(VENDOR_PROFILES[vendor].focal_spots)


def test_negative_toshiba_table_feed_gives_positive_table_speed(tmp_path: Path) -> None:
    tags = {
        SPEED: None,
        ROTATION: ("FD", double(0.5)),
        0x00189310: ("FD", double(-55.5)),
        0x00080070: ("LO", text("TOSHIBA")),
    }
    assert read_file_header(drop(tmp_path, "a", image(tags=tags))).get("config.table_speed") == 111


@pytest.mark.parametrize(
    ("stamp", "t"),
    [
        ("20240229101500", 1709201700.0),
        ("20240229101500.250000+0100", 1709198100.25),
        ("20240229101500-0030", 1709203500.0),
        ("19010101000000", -2177452800.0),
        ("20230229101500", None),
        (SECRET, None),
        ("", None),
        ("20240229", None),
        ("20240229256161", None),
    ],
)
def test_parse_dicom_datetime_applies_utc_offset_and_returns_none_if_invalid(
    stamp: str, t: float | None
) -> None:
    assert parse_dicom_datetime(stamp) == t


@pytest.mark.parametrize(
    "text",
    [
        "Jane Doe",
        "Aquilion Doe",
        "Brilliance 123456",
        "Sensation-Doe",
        "A" * 80,
        "LightSpeed\nVCT x",
        "16",
    ],
)
def test_unrecognised_scanner_model_name_is_pseudonymised(text: str) -> None:
    assert all(
        (clean_model_name(vendor, text, SALT) or "").startswith("unknown-")
        for vendor in ("SIEMENS", "GE", "PHILIPS", "TOSHIBA", "OTHER")
    )  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "text", ["12.03.1950", "01.2.1950", "Doe", "V1.2 Doe", "syngo Jane", "vct_doe.4"]
)
def test_unrecognised_scanner_software_version_is_pseudonymised(text: str) -> None:
    assert all(
        (clean_software_version(vendor, text, SALT) or "").startswith("unknown-")
        for vendor in ("SIEMENS", "GE", "PHILIPS", "TOSHIBA", "OTHER")
    )  # type: ignore[arg-type]


@pytest.mark.parametrize("attempts", [120, slow(400)])
def test_fuzzed_dicom_headers_are_parsed_or_rejected_without_leaking_text(
    attempts: int, tmp_path: Path
) -> None:
    whole, path, refused = encode(image()), tmp_path / "a", 0
    for number in range(attempts):
        chance = make_generator(7, "mutant", number)
        mutant = bytearray(whole)
        for at in chance.integers(128, len(whole) - 600, size=1 + number % 4):
            mutant[at] = chance.integers(256)
        path.write_bytes(mutant)
        try:
            said = f"{read_file_header(path)}"
        except DataError as problem:
            refused += 1
            said = f"{problem!r}{problem}{problem.__context__}"
        assert SECRET not in said
    assert 1 / 8 < refused / attempts < 7 / 8
