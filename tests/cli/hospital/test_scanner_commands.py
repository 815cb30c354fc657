"""`p2pftl twin`: output, and one-line errors with exit code 2 and no patient data."""

import re
import shutil
from pathlib import Path

import pytest
from pydicom import dcmread

from p2pftl.core.errors import P2pftlError
from p2pftl.hospital.monitor.external_phantoms import check_phantom_files
from p2pftl.hospital.simulator.fleet import parse_incident
from p2pftl.scanner.state.text_view import DEVICE_LOG_SUFFIX
from tests.support.cli.twin_commands import run_twin_command
from tests.support.data.ct_file import SECRET
from tests.support.scanner.ct_headers import a_series

ROOT = Path(__file__).parents[3]
STEP = "hu_step twin=ct-02 at=24 hu=9"


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("demo") / "twins"
    code, out, err = run_twin_command(
        "simulate",
        "--out",
        folder,
        "--scanners",
        2,
        "--days",
        32,
        "--incident",
        STEP,
        "--phantoms",
        2,
    )
    assert (code, err) == (0, "")
    assert [line.split(",")[0] for line in out.splitlines()] == ["ct-01: 32 days", "ct-02: 32 days"]
    return folder


@pytest.mark.slow
def test_twin_show_lists_twins_and_prints_details_of_named_twin(demo: Path) -> None:
    code, out, err = run_twin_command("show", demo)
    assert (code, err) == (0, "")
    assert [line.split(":")[0] for line in out.splitlines()] == ["ct-01", "ct-02"]
    assert re.search(r"tube voltage +120 kV", run_twin_command("show", demo, "ct-02")[1])
    assert (
        run_twin_command("show", demo / f"ct-02{DEVICE_LOG_SUFFIX}")[1]
        == run_twin_command("show", demo, "ct-02")[1]
    )


def test_twin_history_filters_entries_and_counts_omitted_readings(demo: Path) -> None:
    story = run_twin_command("history", demo, "ct-02")[1]
    assert story.index("hu step") < story.index("now quarantined") < story.index("now maintenance")
    shown, left = len(story.splitlines()) - 1, int(re.search(r"and (\d+) readings", story)[1])  # type: ignore[index]
    assert len(run_twin_command("history", demo, "ct-02", "--all")[1].splitlines()) == shown + left
    assert (
        len(run_twin_command("history", demo, "ct-02", "--all", "--last", 3)[1].splitlines()) == 3
    )
    assert all(
        "  qa  " in line
        for line in run_twin_command("history", demo, "ct-02", "--kind", "qa")[1].splitlines()
    )


def test_twin_verify_detects_truncated_or_modified_device_log(demo: Path, tmp_path: Path) -> None:
    code, out, _ = run_twin_command("verify", demo)
    assert (code, len(out.splitlines())) == (0, 2)
    head = re.search(r"ct-02: .* head (\w{64})", out)[1]  # type: ignore[index]
    assert "as expected" in run_twin_command("verify", demo, "ct-02", "--head", head)[1]
    lines = (demo / f"ct-02{DEVICE_LOG_SUFFIX}").read_bytes().splitlines(keepends=True)
    (tmp_path / f"ct-02{DEVICE_LOG_SUFFIX}").write_bytes(b"".join(lines[:-1]))
    assert run_twin_command("verify", tmp_path, "ct-02")[0] == 0
    assert run_twin_command("verify", tmp_path, "ct-02", "--head", head)[0] == 2
    (tmp_path / f"ct-02{DEVICE_LOG_SUFFIX}").write_bytes(
        b"".join([*lines[:7], lines[7].replace(b":", b": ", 1), *lines[8:]])
    )
    code, out, err = run_twin_command("verify", tmp_path)
    assert (code, out) == (2, "")
    assert "entry 7 " in err


def test_twin_history_uses_day_length_from_scenario(demo: Path, tmp_path: Path) -> None:
    (tmp_path / "twins").mkdir()
    shutil.copy(demo / f"ct-01{DEVICE_LOG_SUFFIX}", tmp_path / "twins")
    base = "rounds: 5\nseed: 1\ntopology: {use: ring, twins: 8}\ndata: {use: synthetic_ct}\n"
    (tmp_path / "scenario.yaml").write_text(f"{base}device: {{day_s: 172800}}\n")
    days = [
        [
            float(day)
            for day in re.findall(r"day +([\d.]+)", run_twin_command("history", place, "ct-01")[1])
        ]
        for place in (demo, tmp_path)
    ]
    assert days[1] == pytest.approx([day / 2 for day in days[0]], abs=0.06)


@pytest.mark.slow
def test_twin_qa_passes_simulated_phantom_files(demo: Path) -> None:
    found = check_phantom_files([demo / "phantoms"])
    assert len(found.checks) == 2
    for checks in found.checks.values():
        assert all(
            abs(check.values["mean"]) < 5 and 5 < check.values["sd"] < 7 and check.status == "pass"
            for check in checks
        )
    code, out, _ = run_twin_command("qa", demo / "phantoms")
    assert code == 0
    assert re.findall(r"^ *(\S+) .* pass", out, re.MULTILINE) == ["0.0", "1.0"] * 2


@pytest.mark.slow
def test_twin_qa_deduplicates_phantoms_and_lists_bad_files_only_on_request(
    demo: Path, tmp_path: Path
) -> None:
    one = next((demo / "phantoms" / "ct-01").iterdir())
    shutil.copy(one, tmp_path / f"{SECRET}-1.dcm")
    shutil.copy(one, tmp_path / f"{SECRET}-2.dcm")
    (tmp_path / f"{SECRET}-3.dcm").write_text(SECRET)
    code, out, err = run_twin_command("qa", tmp_path)
    assert code == 0
    assert "E310, 1 file" in out
    assert "--list-files" in out
    assert out.count(" pass") == 1
    assert SECRET not in out + err
    listing = run_twin_command("qa", tmp_path, "--list-files")[1]
    assert [line.strip() for line in listing.splitlines() if SECRET in line] == [
        str(tmp_path / f"{SECRET}-3.dcm")
    ]


@pytest.mark.slow
def test_twin_qa_and_watch_exit_1_when_phantom_check_fails(demo: Path, tmp_path: Path) -> None:
    for file in sorted((demo / "phantoms" / "ct-01").iterdir()):
        data = dcmread(file)
        data.RescaleIntercept = float(data.RescaleIntercept) + 9
        data.save_as(tmp_path / file.name)
    code, out, err = run_twin_command("qa", tmp_path)
    assert (code, err) == (1, "")
    assert "fail  water" in out
    twins = tmp_path.parent / "failing"
    code, out, err = run_twin_command("watch", tmp_path, "--once", "--every", 0.05, "--out", twins)
    assert (code, err) == (1, "")
    assert re.search(r"-1: QUARANTINED, water \+[89]", out)


def test_twin_qa_rejects_patient_images_without_leaking_identifiers(tmp_path: Path) -> None:
    a_series(tmp_path, 2)
    code, out, err = run_twin_command("qa", tmp_path)
    assert (code, out) == (2, "")
    assert "E338 2" in err
    assert SECRET not in err


def test_twin_watch_creates_twins_without_printing_patient_identifiers(tmp_path: Path) -> None:
    (tmp_path / "in").mkdir()
    a_series(tmp_path / "in", 3)
    out = tmp_path / "twins"
    texts = [
        run_twin_command("watch", tmp_path / "in", "--once", "--every", 0.05, "--out", out),
        run_twin_command("show", out),
        run_twin_command("show", out, "siemens-1"),
    ]
    texts += [
        run_twin_command("history", out, "siemens-1", "--all"),
    ]
    assert [code for code, _, _ in texts] == [0] * 4
    assert "siemens-1: 3 images" in texts[0][1]
    assert "Sensation 10" in texts[1][1]
    assert re.search(r"exams +DLP.*\n.* 1 .* estimate", texts[2][1])
    assert SECRET not in "".join(out + err for _, out, err in texts)


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["show", "nowhere"], "E501"),
        (["show", "DEMO", "ct-2"], "ct-0"),
        (["history", "DEMO", "ct-01", "--kind", "lifecyle"], "lifecycle?"),
        (["verify", "DEMO", "--head", "ab"], "E613"),
        (["simulate", "--out", "DEMO"], "E601"),
        (["simulate", "--out", f"DEMO/ct-01{DEVICE_LOG_SUFFIX}/x"], "E510"),
        (["simulate", "--out", "x", "--incident", "hu_drift twin=ct-9 at=1 rate=1"], "E120"),
        (["qa", "nowhere"], "E301 nowhere:"),
        (["watch", "nowhere"], "E301 nowhere:"),
        (["watch", "DEMO", "--out", "DEMO/x"], "E602"),
        (["watch", "DEMO", "--out", f"DEMO/ct-01{DEVICE_LOG_SUFFIX}"], "E510"),
        (["shw"], "'show'"),
    ],
)
def test_twin_commands_exit_2_without_traceback_on_invalid_input(
    demo: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str], says: str
) -> None:
    monkeypatch.chdir(tmp_path)
    code, out, err = run_twin_command(
        *(argument.replace("DEMO", str(demo)) for argument in arguments)
    )
    assert (code, out) == (2, "")
    assert says in err
    assert "Traceback" not in err


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("", "E105"),
        ("'", "E105"),
        ("hu_drift rate", "E105"),
        ("hu_drft twin=a at=1", "E126"),
        ("hu_drift at=1 rate=1", "E110"),
        ("hu_drift twin=a rate=1", "E110"),
        ("hu_step twin=a at=1", "E110"),
        ("hu_drift twin=a at=1 rat=1", "E109"),
        ("hu_drift twin=a at=1 rate=x", "E118"),
        ("hu_drift twin=a at=1 rate=nan", "E118"),
        ("hu_drift twin=a at=-1 rate=1", "E118"),
        ("hu_drift twin=a at=9 until=2 rate=1", "E121"),
        ("tube_wear twin=a at=1 share=-5", "E118"),
        ("kvp_change twin=a at=1 kvp=90 qa=1", "E112"),
    ],
)
def test_parse_incident_rejects_malformed_text(text: str, code: str) -> None:
    with pytest.raises(P2pftlError) as refused:
        parse_incident(text)
    assert refused.value.code == code


@pytest.mark.slow
def test_twin_service_records_maintenance_only_for_watched_scanner(
    demo: Path, tmp_path: Path
) -> None:
    twins = tmp_path / "twins"
    assert (
        run_twin_command(
            "watch", demo / "phantoms" / "ct-01", "--once", "--every", 0.05, "--out", twins
        )[0]
        == 0
    )
    (name,) = [
        file.name.removesuffix(DEVICE_LOG_SUFFIX) for file in twins.glob(f"*{DEVICE_LOG_SUFFIX}")
    ]
    code, out, err = run_twin_command(
        "service", twins, name, "air_cal", "--by", "engineer", "--hours", 2
    )
    assert (code, err) == (0, "")
    assert "air cal recorded" in out
    assert re.search(
        r"maintained +air cal, by engineer, down 2 h", run_twin_command("history", twins, name)[1]
    )
    for folder, twin, kind, who, reason in (
        (twins, name, "oil", "x", "E613"),
        (twins, "x", "air_cal", "x", "E613"),
        (twins, name, "air_cal", " ", "E613"),
        (demo, "ct-01", "air_cal", "x", "E501"),
    ):
        code, out, err = run_twin_command("service", folder, twin, kind, "--by", who)
        assert (code, out) == (2, "")
        assert reason in err


@pytest.mark.slow
def test_twin_watch_identifies_phantom_images_by_configured_pattern(
    demo: Path, tmp_path: Path
) -> None:
    for file in (demo / "phantoms" / "ct-01").iterdir():
        data = dcmread(file)
        del data.QualityControlImage
        data.save_as(tmp_path / file.name)
    for rule, phantoms in (
        ((), 0),
        (("--phantom-patient", "no*"), 0),
        (("--phantom-protocol", "q?"), 2),
    ):
        out = run_twin_command(
            "watch",
            tmp_path,
            "--once",
            "--every",
            0.05,
            "--out",
            tmp_path.parent / f"rule-{len(rule)}-{phantoms}",
            *rule,
        )[1]
        assert f"2 images ({phantoms} of phantoms)" in out
