import itertools
import json
import shutil
from pathlib import Path

import pytest

from p2pftl.core.errors import CheckpointError, UsageError
from p2pftl.core.utils.rng import make_generator
from p2pftl.hospital.monitor import ingest
from p2pftl.hospital.monitor.ingest import DicomIngest
from p2pftl.scanner.state.log import append_log_entries, load_device_log
from p2pftl.scanner.state.text_view import DEVICE_LOG_SUFFIX, STORE_FILE
from tests.support.data.ct_file import SECRET, text
from tests.support.real_data import REAL_DATA
from tests.support.scanner.ct_headers import (  # fmt: skip
    CTDI,
    CURRENT,
    DATE,
    KERNEL,
    KVP,
    MODEL,
    NOW,
    SERIAL,
    STATION,
    a_series,
    drop,
    event,
    image,
    report,
    save,
    states,
    take,
)

REAL = REAL_DATA / "dicom_ct"


# ---------------------------------------------------------------------- real files


@pytest.mark.skipif(
    not REAL.is_dir(), reason="the real CT slices ($P2PFTL_DATA/dicom_ct) are not here"
)
@pytest.mark.slow
def test_ingest_of_real_dicom_creates_correctly_configured_twin_per_vendor(tmp_path: Path) -> None:
    files = sorted(REAL.rglob("*.dcm"))
    taken = take(tmp_path / "a", files)
    assert [one.outcome for one in taken] == ["image"] * 54
    found = states(tmp_path / "a")
    wanted = {
        "ge-1": ("LightSpeed VCT", "STANDARD", "standard", None),
        "philips-1": ("Brilliance16", "L", "lung", 10.6),
        "siemens-1": ("Sensation 10", "B70f", "bone", None),
        "toshiba-1": ("Aquilion ONE", "FC17", "standard", 2.8),
    }
    paths = ("attributes.model", "config.kernel", "config.kernel_group", "config.ctdi_mGy")
    assert {
        name: tuple(state.get(path) for path in paths) for name, state in found.items()
    } == wanted
    assert {name: state.get("sync.images") for name, state in found.items()} == {
        "ge-1": 10,
        "philips-1": 20,
        "siemens-1": 20,
        "toshiba-1": 4,
    }
    assert found["siemens-1"].get("config.slice_mm") == 8
    assert found["siemens-1"].get("calibration.last_any") is not None
    assert found["philips-1"].get_record("config.pitch").quality == "missing"
    # no time of exposure anywhere: missing, not zero
    assert found["philips-1"].get_record("tube.scan_s").recorded_value is None
    assert found["siemens-1"].get("tube.exposures") == 1  # two reconstructions of one scan
    assert found["siemens-1"].get_record("tube.scan_s").quality == "derived"
    assert found["toshiba-1"].get("tube.exposures") == 4
    assert found["ge-1"].get("tube.exposures") == 9  # the reformatted slice is no exposure
    for state in found.values():
        assert not [
            path
            for path, leaf in state.records.items()
            if leaf.recorded_value == 0 and not path.startswith(("sync.", "tube.", "lifecycle."))
        ]
    order = make_generator(1, "order").permutation(len(files))
    take(tmp_path / "b", [files[i] for i in order])
    ignored = {"sync.last_header", "lifecycle.since"}  # of the first file that came
    for name, state in states(tmp_path / "b").items():
        assert {
            p: leaf.recorded_value
            for p, leaf in state.records.items()
            if p not in ignored and "attributes" not in p
        } == {
            p: leaf.recorded_value
            for p, leaf in found[name].records.items()
            if p not in ignored and "attributes" not in p
        }


# ---------------------------------------------------------------------- counting


def test_log_omits_unchanged_values_and_gives_the_same_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def measure_last_study(out: Path) -> int:
        sizes = []
        for study, tags in enumerate([{}, {KVP: None}, {}, {}]):
            take(out, a_series(tmp_path / "in", study=study, hour=f"1{study}0000", tags=tags))
            sizes.append((out / f"siemens-1{DEVICE_LOG_SUFFIX}").stat().st_size)
        return sizes[-1] - sizes[-2]

    take(tmp_path / "short", [])
    shutil.copytree(tmp_path / "short", tmp_path / "full")  # with the same key
    short = measure_last_study(tmp_path / "short")
    monkeypatch.setattr(ingest, "shorten_observation", lambda state, data: data)
    assert short < 2500 < measure_last_study(tmp_path / "full")
    assert states(tmp_path / "short") == states(tmp_path / "full")


def test_ingest_deduplicates_images_across_file_names_and_restarts(
    tmp_path: Path,
) -> None:
    files = a_series(tmp_path / "in")
    copies = [Path(shutil.copy(path, tmp_path / f"copy{i}")) for i, path in enumerate(files)]
    assert [one.outcome for one in take(tmp_path / "out", [*files, *copies])] == ["image"] * 5 + [
        "again"
    ] * 5
    # another day, another process
    assert {one.outcome for one in take(tmp_path / "out", files)} == {"again"}
    state = states(tmp_path / "out")["siemens-1"]
    assert (state.get("sync.images"), state.get("sync.studies"), state.get("sync.duplicates")) == (
        5,
        1,
        10,
    )


def test_ingest_reports_corrupt_files_by_error_code_and_stores_no_header_text(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    broken = {
        "E310": drop(tmp_path, f"{SECRET}.dcm", image(), 0),
        "E311": drop(tmp_path, "b", image(), 300),
        "E312": drop(tmp_path, "c", image(), -100),
        "E319": drop(tmp_path, "d", image(tags={0x00080060: ("CS", text("MR"))})),
    }
    odd = {
        tag: ("LO", text(SECRET))
        for tag in (
            KVP,
            MODEL,
            KERNEL,
            STATION,
            SERIAL,
            0x00181020,
            0x00181160,
            0x00189323,
            0x00180022,
        )
    }
    good = drop(tmp_path, "f", image(tags=odd))
    dose = save(report([event()], study=2), tmp_path)
    out = tmp_path / "out"
    assert [one.outcome for one in take(out, [*broken.values(), good, dose])] == [
        *broken,
        "image",
        "report",
    ]
    written = b"".join(path.read_bytes() for path in out.iterdir())
    assert len(written) > 2000
    for form in (SECRET, SECRET.lower(), SECRET[::-1], SECRET.encode().hex()):
        assert form.encode() not in written
    for number in ("1.2.3.1", "1.2.9.1", "20240229"):
        assert number.encode() not in written
    assert SECRET not in "".join(capfd.readouterr())


def test_ingest_distinguishes_unrelated_files_from_corrupt_dicom(tmp_path: Path) -> None:
    found = {
        "readme.txt": b"hello",
        "SHA256SUMS": b"00aa  image\n",
        "1.2.840.99": b"hello",
        "IM0001": b"\0\1cut",
        "IM0002": b"",
    }
    for name, content in found.items():
        (tmp_path / name).write_bytes(content)
    taken = take(tmp_path / "out", [tmp_path / name for name in found])
    assert [one.outcome for one in taken] == ["other", "other", "E310", "E310", "E310"]


# ---------------------------------------------------------------------- which twin


def test_ingest_creates_one_twin_per_scanner_serial_number(tmp_path: Path) -> None:
    files = [drop(tmp_path, f"{i}.dcm", image(i, study=i, serial=str(i % 3))) for i in range(9)]
    twins = [one.twin for one in take(tmp_path / "out", files)]
    assert twins == ["siemens-1", "siemens-2", "siemens-3"] * 3
    assert {state.get("sync.images") for state in states(tmp_path / "out").values()} == {3}


@pytest.mark.parametrize("first", ["image", "report"])
def test_ingest_matches_dose_report_to_images_without_serial_number(
    tmp_path: Path, first: str
) -> None:
    files = [
        drop(tmp_path, "a.dcm", image(tags={SERIAL: None, STATION: None})),
        save(report([event()]), tmp_path),
    ]
    take(tmp_path / "out", files if first == "image" else files[::-1])
    assert list(states(tmp_path / "out")) == ["siemens-1"]


def test_ingest_keeps_two_twins_when_one_study_spans_two_scanners(
    tmp_path: Path,
) -> None:
    take(tmp_path / "out", [drop(tmp_path, f"{i}.dcm", image(i, serial=str(i))) for i in range(2)])
    assert len(states(tmp_path / "out")) == 2


# ---------------------------------------------------------------------- configuration


def test_scanner_state_is_independent_of_image_arrival_order(
    tmp_path: Path,
) -> None:
    sharp, soft = {KERNEL: ("SH", text("B70f"))}, {KERNEL: ("SH", text("B30f"))}
    later = {KERNEL: ("SH", text("B40f")), KVP: ("DS", text("100"))}
    files = a_series(tmp_path / "in", 3, series=1, tags=sharp) + a_series(
        tmp_path / "in", 3, series=2, tags=soft
    )
    files += a_series(tmp_path / "in", 3, study=2, series=3, hour="111500", tags=later)
    found = set()
    for number, order in enumerate(
        itertools.islice(itertools.permutations(range(9)), 0, 362880, 36287)
    ):
        out = tmp_path / f"out{number}"
        take(out, [files[i] for i in order])
        state = states(out)["siemens-1"]
        found.add(
            json.dumps(
                {
                    path: leaf.recorded_value
                    for path, leaf in sorted(state.records.items())
                    if path.startswith(("config", "tube", "sync"))
                }
            )
        )
    assert len(found) == 1
    assert '"config.kernel": "B40f"' in found.pop()


def test_late_arriving_old_study_does_not_revert_scanner_configuration(tmp_path: Path) -> None:
    out = tmp_path / "out"
    take(out, a_series(tmp_path / "a", tags={DATE: ("DA", text("20240301"))}))
    take(out, a_series(tmp_path / "b", study=2, tags={KVP: ("DS", text("80"))}))
    state = states(out)["siemens-1"]
    assert state.get("config.kvp") == 120
    assert state.get("sync.images") == 10


def test_ingest_records_scanner_software_change(tmp_path: Path) -> None:
    out = tmp_path / "out"
    take(out, a_series(tmp_path / "a"))
    take(
        out,
        a_series(
            tmp_path / "b",
            study=2,
            hour="120000",
            tags={0x00181020: ("LO", text("syngo CT 2009E"))},
        ),
    )
    assert states(out)["siemens-1"].get("config.software") == "syngo CT 2009E"


def test_ingest_averages_tube_current_of_modulated_scan(tmp_path: Path) -> None:
    files = [
        drop(tmp_path, f"{i}", image(i, z=i, tags={CURRENT: ("IS", text(str(100 + 20 * i)))}))
        for i in range(5)
    ]
    take(tmp_path / "out", files)
    state = states(tmp_path / "out")["siemens-1"]
    assert state.get("config.ma") == 140
    assert state.get("config.mas") == 70


def test_ingest_counts_phantom_images_without_changing_scanner_configuration(
    tmp_path: Path,
) -> None:
    out, mark = tmp_path / "out", {0x00280300: ("CS", text("YES")), KVP: ("DS", text("80"))}
    take(out, a_series(tmp_path / "a"))
    assert {
        one.outcome
        for one in take(out, a_series(tmp_path / "b", study=2, hour="120000", tags=mark))
    } == {"phantom"}
    state = states(out)["siemens-1"]
    assert state.get("sync.phantoms") == 5
    assert state.get("config.kvp") == 120
    assert state.get("tube.exposures") == 2  # the tube wears all the same


def test_ingest_updates_configuration_only_after_series_timeout(tmp_path: Path) -> None:
    with DicomIngest(tmp_path / "out") as intake:
        for path in a_series(tmp_path / "a"):
            intake.ingest_file(path, "a file", NOW)
        intake.finish_series(NOW + 1, series_timeout=5, report_timeout=600)
        intake.commit()
        assert intake.logs["siemens-1"].state.get("config.kvp") is None
        assert intake.logs["siemens-1"].state.get("sync.images") == 5
        intake.finish_series(NOW + 6, series_timeout=5, report_timeout=600)
        intake.commit()
        assert intake.logs["siemens-1"].state.get("config.kvp") == 120
        assert intake.logs["siemens-1"].state.get("tube.exposures") is None
        # a clock that was set back holds nothing up
        intake.finish_series(NOW - 4000, series_timeout=5, report_timeout=600)
        intake.commit()
        assert intake.logs["siemens-1"].state.get("tube.exposures") == 1


# ---------------------------------------------------------------------- after a death


class Died(Exception):
    pass


@pytest.mark.parametrize("at", ["before the log", "within a line", "after the log"])
def test_ingest_writes_log_entries_exactly_once_despite_crash(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, at: str
) -> None:
    files, out, real = a_series(tmp_path / "a"), tmp_path / "out", ingest.append_log_entries
    take(tmp_path / "calm", files)

    def dying(path: Path, log: object, since: int) -> int:
        if at == "within a line":
            path.write_bytes(path.read_bytes() + b'{"data":{"val' if path.exists() else b'{"da')
        if at == "after the log":
            real(path, log, since)  # type: ignore[arg-type]
        raise Died

    with monkeypatch.context() as patch:
        patch.setattr(ingest, "append_log_entries", dying)
        with pytest.raises(Died):
            take(out, files)
    assert {one.outcome for one in take(out, files)} == {"again"}
    one, other = states(out)["siemens-1"], states(tmp_path / "calm")["siemens-1"]
    assert one.get("tube.exposures") == 1
    assert {
        p: leaf.recorded_value
        for p, leaf in one.records.items()
        if p.startswith(("config", "tube"))
    } == {
        p: leaf.recorded_value
        for p, leaf in other.records.items()
        if p.startswith(("config", "tube"))
    }


def test_uncommitted_files_are_ingested_again_after_restart(tmp_path: Path) -> None:
    files = a_series(tmp_path / "a")
    with DicomIngest(tmp_path / "out") as intake:
        intake.ingest_file(files[0], "a file", NOW)
    assert {one.outcome for one in take(tmp_path / "out", files)} == {"image"}


def test_ingest_rejects_tampered_or_truncated_device_log(tmp_path: Path) -> None:
    out = tmp_path / "out"
    take(out, a_series(tmp_path / "a"))
    log = out / f"siemens-1{DEVICE_LOG_SUFFIX}"
    lines = log.read_bytes().splitlines(keepends=True)
    for changed in (b"".join(lines[:-1]), b"".join(lines).replace(b"120.0", b"100.0")):
        log.write_bytes(changed)
        with pytest.raises(CheckpointError, match="E502"):
            DicomIngest(out)
    log.write_bytes(b"".join(lines))
    with DicomIngest(out) as intake:
        assert len(intake.logs["siemens-1"]) == len(lines)


def test_ingest_preserves_externally_appended_log_entries_in_order(tmp_path: Path) -> None:
    out = tmp_path / "out"
    take(out, a_series(tmp_path / "a"))
    path = out / f"siemens-1{DEVICE_LOG_SUFFIX}"
    log = load_device_log(path)
    log.append_event("happened", NOW, "manual", {"kind": "service", "text": "door closed"})
    append_log_entries(path, log, len(log) - 1)
    with DicomIngest(out) as intake:
        intake.queue_log_entry(
            "siemens-1", "happened", NOW, "manual", {"kind": "service", "text": "door open"}
        )
        intake.commit()
    take(out, a_series(tmp_path / "b", study=2, hour="120000"))
    found = [
        entry.fact.data["text"]
        for entry in load_device_log(path).entries
        if entry.fact.kind == "happened"
    ]
    assert found == ["door closed", "door open"]
    assert load_device_log(path).state.get("tube.exposures") == 2


def test_ingest_locks_output_folder_against_second_instance(tmp_path: Path) -> None:
    with DicomIngest(tmp_path / "out"), pytest.raises(UsageError, match="E512"):
        DicomIngest(tmp_path / "out")
    with DicomIngest(tmp_path / "out"):
        pass


def test_ingest_raises_on_corrupt_database_or_invalid_output_folder(tmp_path: Path) -> None:
    (tmp_path / STORE_FILE).write_bytes(b"SQLite format 3\0" + bytes(range(256)) * 40)
    with pytest.raises(CheckpointError, match="E502"):
        DicomIngest(tmp_path)
    (tmp_path / "file").write_text("")
    with pytest.raises(UsageError, match="E510"):
        DicomIngest(tmp_path / "file")


def test_ingest_database_has_owner_only_permissions(tmp_path: Path) -> None:
    take(tmp_path / "out", a_series(tmp_path / "a"))
    assert (tmp_path / "out").stat().st_mode & 0o077 == 0
    assert (tmp_path / "out" / STORE_FILE).stat().st_mode & 0o077 == 0


def test_ingest_marks_ctdi_as_missing_when_header_lacks_it(tmp_path: Path) -> None:
    take(tmp_path / "out", a_series(tmp_path / "a", tags={CTDI: None}))
    assert states(tmp_path / "out")["siemens-1"].get_record("config.ctdi_mGy").quality == "missing"
