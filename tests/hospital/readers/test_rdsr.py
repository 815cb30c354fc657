from pathlib import Path

import pydicom
import pytest

from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.dicom.dicom_file import open_dicom_file, read_dicom_header
from p2pftl.hospital.readers.headers import NO_SITE_RULE
from p2pftl.hospital.readers.rdsr import DoseReport, parse_dose_report
from p2pftl.scanner.header_text import HashSalt
from tests.support.data.ct_file import SECRET, encode, text, uid
from tests.support.data.wording import has_parts
from tests.support.scanner.ct_headers import (
    container,
    event,
    mode_item,
    number,
    report,
    save,
    source,
    text_item,
    uid_item,
)

SALT = HashSalt(b"k" * 32)


def parse_report(data: pydicom.FileDataset, folder: Path) -> DoseReport:
    return of_file(save(data, folder))


def of_file(path: Path) -> DoseReport:
    with open_dicom_file(path, "here") as file:
        return parse_dose_report(
            read_dicom_header(file, "here").elements, "here", SALT, NO_SITE_RULE
        )


def test_dose_report_parser_extracts_irradiation_events(tmp_path: Path) -> None:
    found = parse_report(
        report([event("1.2.9.1"), event("1.2.9.2", seconds=6.5, ctdi=11.0)]), tmp_path
    )
    assert found.device.vendor == "SIEMENS"
    assert found.device.model == "Sensation 10"
    assert found.expected_events == 2
    assert found.missing_events == 0
    one, two = found.events
    assert one.first_tube_load == (120, 210, 4.0)
    assert two.seconds == 6.5
    assert (one.ctdi, one.dlp, one.length_mm, one.collimation_mm, one.pitch) == (
        8.0,
        280.0,
        350,
        38.4,
        1.2,
    )
    assert one.mode == "spiral"
    assert one.loads[0].rotation_s == 0.5
    assert one.t == 1709201700.0  # of the report's first irradiation
    assert one.source == "rdsr"
    assert one.key != two.key
    assert SECRET not in f"{found}"


def test_dose_event_uses_own_start_time_or_falls_back_to_report_time(tmp_path: Path) -> None:
    found = parse_report(
        report([event(started="20240229101530"), event("1.2.9.2")], begun=""), tmp_path
    )
    # its own; when the report was written
    assert [beam.t for beam in found.events] == [1709201730.0, 1709202000.0]


@pytest.mark.parametrize(
    ("unit", "value"), [("s", 4.0), ("ms", 4000), ("min", "0.0666666667")],
)  # fmt: skip
def test_dose_report_parser_converts_time_units_to_seconds(
    tmp_path: Path, unit: str, value: float | str
) -> None:
    beam = event(seconds=None)
    beam.ContentSequence[2].ContentSequence[0] = number("113824", value, unit)
    assert parse_report(report([beam]), tmp_path).events[0].seconds == pytest.approx(4.0)


def test_dose_report_parser_accepts_dlp_unit_variants(tmp_path: Path) -> None:
    for unit, value in (("mGy.cm", 280), ("mGycm", 280), ("mGy cm", 280), ("Gy.cm", 0.28)):
        beam = event()
        beam.ContentSequence[3].ContentSequence[1] = number("113838", value, unit)
        assert parse_report(report([beam]), tmp_path).events[0].dlp == pytest.approx(280)


def test_dose_report_parser_drops_and_reports_value_with_unknown_unit(tmp_path: Path) -> None:
    beam = event(seconds=None)
    beam.ContentSequence[2].ContentSequence[0] = number("113824", 4.0, SECRET)
    found = parse_report(report([beam]), tmp_path)
    assert (found.events[0].seconds, found.events[0].dlp) == (None, 280)
    assert [has_parts(odd, "113824", "unit") for odd in found.odd_values] == [True]


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("value", [SECRET, "-4", "11912", "1e9", "nan", "1_0"])
def test_dose_report_parser_drops_and_reports_invalid_numeric_value(
    tmp_path: Path, value: str
) -> None:
    bad = text(value)
    placeholder = "314159265358"[: len(bad)]
    beam = event(seconds=None)
    beam.ContentSequence[2].ContentSequence[0] = number("113824", placeholder, "s")
    path = save(report([beam]), tmp_path)
    head = b"\x40\x00\x0a\xa3DS" + len(bad).to_bytes(2, "little")
    raw = path.read_bytes()
    assert raw.count(head + placeholder.encode()) == 1
    path.write_bytes(raw.replace(head + placeholder.encode(), head + bad))
    found = of_file(path)
    assert (found.events[0].seconds, found.events[0].dlp) == (None, 280)
    assert [has_parts(odd, "113824", "0.001..600 s") for odd in found.odd_values] == [True]


def test_dose_report_parser_returns_none_for_missing_items(tmp_path: Path) -> None:
    bare = container("113819", [])
    beam = event("", seconds=None, sources=[], ctdi=None, dlp=None)
    found = parse_report(report([bare, beam]), tmp_path).events
    for one in found:
        assert one.first_tube_load is None
        assert (one.seconds, one.ctdi, one.dlp) == (None, None, None)
    assert found[0].mode is None
    assert found[0].key != found[1].key


def test_dose_report_parser_treats_zero_as_missing(tmp_path: Path) -> None:
    assert (
        parse_report(report([event(seconds=0, ctdi=0)]), tmp_path).events[0].first_tube_load is None
    )


def test_dose_report_parser_finds_values_in_flat_or_nested_layout(tmp_path: Path) -> None:
    flat = container(
        "113819",
        [
            mode_item("113804"),
            number("113824", 2, "s"),
            number("113733", 100, "kV"),
            number("113734", 90, "mA"),
            uid_item("113769", "1.2.9.5"),
        ],
    )
    nested = container(
        "113819",
        [
            container(
                "113822",
                [
                    container(
                        "113822",
                        [
                            number("113824", 2, "s"),
                            container(
                                "113831",
                                [
                                    container("113831", [number("113733", 100, "kV")]),
                                    number("113734", 90, "mA"),
                                ],
                            ),
                        ],
                    )
                ],
            )
        ],
    )
    for found in parse_report(report([flat, nested]), tmp_path).events:
        assert found.first_tube_load == (100, 90, 2)


def test_dose_report_parser_finds_events_in_nested_container(tmp_path: Path) -> None:
    assert (
        len(
            parse_report(
                report([container("113811", [event(), event("1.2.9.2")])]), tmp_path
            ).events
        )
        == 2
    )


def test_dose_report_parser_returns_one_tube_load_per_xray_source(tmp_path: Path) -> None:
    found = parse_report(
        report([event(sources=[source("A", 140, 80), source("B", 80, 300)])]), tmp_path
    ).events[0]
    assert [(load.kvp, load.ma) for load in found.loads] == [(140, 80), (80, 300)]
    assert found.first_tube_load == (140, 80, 4.0)


def test_dose_report_parser_reads_localizer_as_constant_angle_mode(tmp_path: Path) -> None:
    assert parse_report(report([event(mode="113805")]), tmp_path).events[0].mode == "constant angle"


def test_dose_report_parser_counts_declared_but_missing_events(tmp_path: Path) -> None:
    assert parse_report(report([event()], total=3), tmp_path).missing_events == 2
    assert parse_report(report([event()], total=0), tmp_path).missing_events == 0


def test_dose_report_parser_ignores_codes_of_private_coding_scheme(tmp_path: Path) -> None:
    beam = event()
    for item in beam.ContentSequence[2].ContentSequence:
        item.ConceptNameCodeSequence[0].CodingSchemeDesignator = "99JANE"
    assert parse_report(report([beam]), tmp_path).events[0].seconds is None


@pytest.mark.parametrize(
    "changes",
    [
        {"ConceptNameCodeSequence": []},
        {"ContentSequence": []},
    ],
)
def test_dose_report_parser_rejects_report_without_title_or_content(
    tmp_path: Path, changes: dict[str, object]
) -> None:
    with pytest.raises(DataError, match="E319"):
        parse_report(report([event()], **changes), tmp_path)


def test_dose_report_parser_accepts_enhanced_sr_sop_class(tmp_path: Path) -> None:
    assert (
        len(
            parse_report(
                report([event()], SOPClassUID="1.2.840.10008.5.1.4.1.1.88.22"), tmp_path
            ).events
        )
        == 1
    )


def test_dose_report_parser_rejects_deeply_nested_content(tmp_path: Path) -> None:
    inner = event()
    for _ in range(30):
        inner = container("113822", [inner])
    with pytest.raises(DataError, match="E324"):
        parse_report(report([inner]), tmp_path)


def test_dose_report_parser_rejects_extreme_nesting_without_stack_overflow(tmp_path: Path) -> None:
    begin, end = b"\xfe\xff\x00\xe0" + b"\xff" * 4, b"\xfe\xff\x0d\xe0" + bytes(4)
    inner = b"\x40\x00\x30\xa7SQ\0\0" + b"\xff" * 4
    close = b"\xfe\xff\xdd\xe0" + bytes(4)
    levels = 3000
    deep = begin + (inner + begin) * levels + (end + close) * levels + end + close
    tags = {
        0x00080016: ("UI", uid("1.2.840.10008.5.1.4.1.1.88.67")),
        0x00080060: ("CS", text("SR")),
        0x0040A730: ("SQ", deep),
    }
    (tmp_path / "a").write_bytes(encode(tags))
    with pytest.raises(DataError, match="E324"):
        of_file(tmp_path / "a")


@pytest.mark.parametrize("undefined_length", [False, True])
def test_dose_report_parser_rejects_truncated_file(tmp_path: Path, undefined_length: bool) -> None:
    data = report([event()])
    for element in data.iterall():
        element.is_undefined_length = undefined_length and element.VR == "SQ"
    path = save(data, tmp_path)
    whole = path.read_bytes()
    for cut in range(0, len(whole), 97):
        path.write_bytes(whole[:cut])
        with pytest.raises(DataError, match=r"E31[019]") as caught:
            of_file(path)
        assert SECRET not in repr(caught.value)


def test_dose_report_parser_applies_header_timezone_offset(tmp_path: Path) -> None:
    found = parse_report(report([event()], TimezoneOffsetFromUTC="+0100"), tmp_path)
    assert found.t == 1709201700.0 - 3600


def test_third_party_dose_report_identifies_scanner_from_observer_fields(tmp_path: Path) -> None:
    data = report([event()], Manufacturer="PixelMed")
    data.ContentSequence += [text_item("121014", "Canon"), text_item("121015", "Aquilion ONE")]
    found = parse_report(data, tmp_path).device
    assert (found.vendor, found.model) == ("TOSHIBA", "Aquilion ONE")


def test_dose_report_parser_ignores_free_text_comments(tmp_path: Path) -> None:
    beam = event(extra=[text_item("121106", SECRET), text_item("113824", SECRET)])
    found = parse_report(report([beam]), tmp_path)
    assert SECRET not in f"{found}"


@pytest.mark.parametrize("attempts", [50, 250])
@pytest.mark.slow
def test_fuzzed_dose_reports_are_parsed_or_rejected_without_leaking_text(
    attempts: int, tmp_path: Path
) -> None:
    path = save(report([event(), event("1.2.9.2")]), tmp_path)
    whole, refused = path.read_bytes(), 0
    for attempt in range(attempts):
        chance = make_generator(7, "mutant", attempt)
        mutant = bytearray(whole)
        for at in chance.integers(128, len(whole), size=1 + attempt % 4):
            mutant[at] = chance.integers(256)
        path.write_bytes(mutant)
        try:
            said = f"{of_file(path)}"
        except DataError as problem:
            refused += 1
            said = f"{problem!r}{problem}{problem.__context__}"
        assert SECRET not in said
    assert 0 < refused < attempts
