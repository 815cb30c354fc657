"""Test scenario loading: each invalid scenario gets an error code, a location and a hint."""

import os
import shutil
from pathlib import Path

import pytest

from p2pftl.core.errors import P2pftlError, ScenarioError
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.scanner.qa.protocol import PhantomProtocol
from p2pftl.scenario.load import load_scenario
from tests.support.learning import unfreezing
from tests.support.scenario.scenario_text import Refusal, Write, text

EVERYBODY_LEAVES = (
    "[" + ", ".join(f"{{kind: leave, twin: ct-0{i}, at: {i}}}" for i in range(1, 9)) + "]"
)
# lines 1 to 5 of the base; what a test adds stands on line 6
KEYS = ["name", "seed", "rounds", "topology", "data"]


def test_minimal_scenario_loads_with_defaults(write: Write) -> None:
    scenario = load_scenario(write())
    assert (scenario.name, scenario.seed, scenario.rounds, scenario.seed_chosen) == (
        "small",
        7,
        5,
        False,
    )
    assert (scenario.data.test, scenario.data.validation, scenario.cloud, scenario.twins) == (
        0.2,
        0.2,
        None,
        {},
    )
    assert [
        type(policy).__name__ for policy in (scenario.transfer, scenario.aggregator, scenario.codec)
    ] == [
        "Full",
        "WeightedMean",
        "Dense",
    ]
    assert [
        type(policy).__name__ for policy in (scenario.partners, scenario.pace, scenario.mixing)
    ] == [
        "AllNeighbours",
        "Synchronous",
        "Metropolis",
    ]


@pytest.mark.parametrize(
    ("key", "value", "code", "says"),
    [
        ("^rouds", "3", "E109", "did you mean rounds?"),
        (
            "topology",
            "{use: ring, ^twin: 8}",
            "E109",
            "topology.twin: unknown key; did you mean twins?",
        ),
        ("training", "{lr: 0.1, ^bach: 4}", "E109", "did you mean batch?"),
        ("twins", "{ct-01: {^doze: 1}}", "E109", "did you mean dose?"),
        ("data", "{use: synthetic_ct, ^splitt: iid}", "E109", "did you mean split?"),
        ("cloud", "{use: fedavg, links: {^latenzy: 1}}", "E109", "did you mean latency?"),
        (
            "incidents",
            "[{kind: crash, twin: ct-01, at: 1, ^revive: 2}]",
            "E109",
            "did you mean revive_after?",
        ),
        ("evaluate", "{^evry: 2}", "E109", "did you mean every?"),
        ("rounds", '^"ten"', "E110", 'rounds = "ten": must be a whole number'),
        ("rounds", "^'20'", "E110", "remove the quotes"),
        ("rounds", "^20.0", "E110", "write 20"),
        ("rounds", "^[1]", "E110", "a list of 1: must be a whole number"),
        ("rounds", "^true", "E110", "must be a whole number"),
        ("rounds", None, "E110", "rounds is missing"),
        ("topology", None, "E110", "topology is missing"),
        ("topology", "^8", "E110", "must be a name or a mapping like {use: clusters}"),
        ("topology", "^{twins: 8}", "E110", "`use` is missing"),
        ("aggregator", "^{trim: 0.2}", "E110", "`use` is missing"),
        ("pace", "{deadline: ^0}", "E118", "pace.deadline = 0: must be > 0"),
        ("topology", "^{use: grid, rows: 2}", "E110", "topology.columns is missing"),
        ("seed", "^1.5", "E110", "must be a whole number"),
        ("training", "^3", "E110", "must be a mapping"),
        ("training", "{lr: ^fast}", "E110", "must be a number"),
        ("twins", "^[ct-01]", "E110", "must be a mapping"),
        ("twins", "{ct-01: ^fast}", "E110", "must be a mapping"),
        ("incidents", "^{kind: crash}", "E110", "must be a list"),
        ("twins_per_actor", "^many", "E110", "must be a whole number or auto"),
        ("seeds", "[1, ^two]", "E110", 'seeds.1 = "two": must be a whole number'),
        ("variants", "{a: ^3}", "E110", "variants.a must be a mapping"),
        ("incidents", "[^{twin: ct-01, at: 1}]", "E110", "`kind` is missing"),
        ("name", "^010", "E111", "leading zero"),
        ("links", "{latency: ^1:30}", "E111", "base 60"),
        ("name", "^12", "E112", 'must be text; quote it: "12"'),
        ("name", "^true", "E112", 'quote it: "true"'),
        ("local_baseline", "^yes", "E112", "write true"),
        ("local_baseline", "^off", "E112", "write false"),
        ("name", "^2026-01-02", "E112", "date"),
        ("topology", "{use: ^8}", "E112", "must be a string"),
        ("links", "{latency: ^.nan}", "E113", "finite"),
        ("training", "{lr: ^.inf}", "E113", "finite"),
        ("rounds", "^0", "E118", "must be >= 1"),
        ("rounds", "^-1", "E118", "must be >= 1"),
        ("rounds", "^1e12", "E118", "must be <= 1000000"),
        ("seed", "^-1", "E118", "must be >= 0"),
        ("training", "{batch: ^0}", "E118", "training.batch = 0: must be >= 1"),
        ("training", "{lr: ^0}", "E118", "must be > 0"),
        ("training", "{momentum: ^1.0}", "E118", "must be < 1"),
        ("links", "{latency: ^-1}", "E118", "must be >= 0"),
        ("links", "{loss: ^1.2}", "E118", "must be < 1"),
        ("links", "{bandwidth: ^0}", "E118", "must be >= 1"),
        (
            "data",
            "{use: synthetic_ct, split: {use: dirichlet, alpha: ^0}}",
            "E118",
            "data.split.alpha = 0: must be > 0",
        ),
        ("data", "{use: synthetic_ct, test: ^0.9}", "E118", "must be < 0.9"),
        ("data", "{use: synthetic_ct, test: ^0}", "E118", "must be > 0"),
        ("partners", "{use: random, k: ^0}", "E118", "must be >= 1"),
        ("pace", "{use: synchronous, deadline: ^0}", "E118", "must be > 0"),
        ("cloud", "{use: fedavg, every: ^0}", "E118", "cloud.every = 0"),
        ("twins", "{ct-01: {kvp: ^10}}", "E118", "must be >= 70"),
        ("twins_per_actor", "^0", "E118", "must be >= 1"),
        ("seeds", "^[3, 1, 3]", "E118", "3 is listed twice"),
        (
            "incidents",
            "[{kind: slow_link, link: ^[ct-01], at: 0}]",
            "E118",
            "must have more entries",
        ),
        ("incidents", "[{kind: slow_link, link: ^[a, b, c], at: 0}]", "E118", "at most 2 entries"),
        ("incidents", "[{kind: crash, twin: ct-01, at: ^-1}]", "E118", "must be >= 0"),
        ("device", "{day_s: ^0}", "E118", "must be >= 0.001"),
        ("device", "{history: ^-1}", "E118", "must be >= 0"),
        ("device", "{^histroy: 3}", "E109", "did you mean history?"),
        ("device", "{measure: ^pixels}", "E126", "sampled, image"),
        ("arrivals", "{rate: ^0}", "E118", "must be > 0"),
        ("arrivals", "{start: ^0}", "E118", "must be > 0"),
        ("arrivals", "{keep: ^0}", "E118", "must be >= 1"),
        ("twins", "{^ct-99: {dose: 0.5}}", "E120", "did you mean ct-"),
        ("incidents", "[{kind: outage, twin: ^ct-x5, at: 1}]", "E120", "did you mean ct-05?"),
        ("incidents", "[{kind: outage, twin: ^cloud, at: 1}]", "E120", "the scenario has no cloud"),
        (
            "incidents",
            "[{kind: cut_link, link: ^[ct-01, ct-05], at: 1}]",
            "E120",
            "has no such link",
        ),
        (
            "incidents",
            "[{kind: outage, twin: ct-01, at: 9, until: ^9}]",
            "E121",
            "until must be later than at",
        ),
        (
            "incidents",
            "[{kind: crash, twin: ct-01, at: 1}, {kind: crash, twin: ct-01, at: ^3}]",
            "E121",
            "is down from 1 s to 6 s",
        ),
        (
            "incidents",
            "[{kind: leave, twin: ct-01, at: 5}, {kind: crash, twin: ct-01, at: ^9}]",
            "E121",
            "leaves permanently",
        ),
        ("incidents", f"^{EVERYBODY_LEAVES}", "E122", "no twin is left"),
        (
            "incidents",
            "[{kind: partition, groups: ^[[ct-01], [ct-01]], at: 1}]",
            "E123",
            "overlap: ct-01",
        ),
        ("topology", "^{use: ring, names: [a, a]}", "E124", "occurs twice"),
        ("topology", "^{use: ring, names: [../a, b]}", "E125", "not allowed"),
        ("topology", "^{use: ring, names: [ct, CT]}", "E125", "case"),
        ("name", "^../up", "E125", "is not a valid folder name"),
        ("name", "^" + "x" * 65, "E125", "at most 64"),
        ("topology", "^rng", "E126", "no such topology; did you mean ring?"),
        ("topology", "{use: ^rng}", "E126", "did you mean ring?"),
        ("aggregator", "^mean", "E126", "no such aggregator"),
        ("aggregator", "^weigthed_mean", "E126", "did you mean weighted_mean?"),
        ("model", "{backbone: ^resnet_18}", "E126", "did you mean resnet18?"),
        ("training", "{schedule: ^cosin}", "E126", "did you mean cosine?"),
        ("twins", "{ct-01: {vendor: ^SIMENS}}", "E126", "did you mean SIEMENS?"),
        (
            "data",
            "{use: synthetic_ct, split: {use: ^dirichlett}}",
            "E126",
            "did you mean dirichlet?",
        ),
        ("incidents", "[{kind: ^outtage, twin: ct-01, at: 1}]", "E126", "did you mean outage?"),
        ("model", "{weights: ^nowhere.safetensors}", "E127", "no such file"),
        ("model", "{weights: ^model.pth}", "E127", "never loaded"),
        (
            "model",
            "{backbone: resnet18, weights: ^IMAGENET_V1}",
            "E127",
            "did you mean IMAGENET1K_V1?",
        ),
        ("model", "{weights: ^IMAGENET1K_V1}", "E127", "compact"),
        ("training", "{epochs: 2, steps: ^5}", "E128", "epochs and steps"),
        ("data", "{use: synthetic_ct, permuted_labels: [ct-01, ^ct-99]}", "E120", "no twin ct-99"),
        ("topology", "^ring", "E128", "add twins: 8"),
        ("version", "^2", "E133", "upgrade"),
        ("name", "^${USER}", "E135", "environment variables"),
        ("topology", "^{use: regular, k: 9, twins: 8}", "E205", "k = 9 for 8 twins"),
        ("topology", "^{use: complete, twins: 20000}", "E209", "at most 10000"),
    ],
)
def test_invalid_scenario_raises_with_error_code_location_and_hint(
    refusal: Refusal, key: str, value: str | None, code: str, says: str
) -> None:
    """^ marks the place that the message must name; without a mark it is the start of the file."""
    name = key.replace("^", "")
    line = f"{key}: {value}"
    place = (
        f"{KEYS.index(name) + 1 if name in KEYS else 6}:{line.index('^') + 1}"
        if "^" in line
        else "1:1"
    )
    error = refusal(**{name: value and value.replace("^", "")})
    assert (error.code, error.where.rpartition("s.yaml:")[2]) == (code, place), str(error)
    assert says in str(error)


def test_scenario_rejects_push_sum_with_gradual_unfreezing(
    refusal: Refusal, tmp_path: Path
) -> None:
    shutil.copy(unfreezing.__file__, tmp_path)
    error = refusal(aggregator="push_sum", transfer="unfreezing:GradualUnfreezing")
    assert error.code == "E128"
    assert "push_sum" in error.problem
    assert error.where.endswith(":7:11")


@pytest.mark.parametrize("kind", ["hu_drift", "dose_change"])
def test_scenario_rejects_hu_drift_and_dose_change_for_non_hu_data(
    refusal: Refusal, kind: str
) -> None:
    error = refusal(
        data="{use: npz, path: x.npz}",
        incidents=f"[{{kind: {kind}, twin: ct-01, at: 1}}]",
        device="{}",
    )
    assert (error.code, error.where.rpartition("s.yaml:")[2]) == ("E128", "6:20")
    assert "npz" in error.problem


@pytest.mark.parametrize(
    ("incident", "code", "place", "says"),
    [
        ("{kind: ^hu_drift, twin: ct-01, at: 1}", "E128", "", "add `device: {}`"),
        ("{kind: ^missed_qa, twin: ct-01, day: 1}", "E128", "", "needs simulated scanners"),
        ("^{kind: hu_drift, twin: ct-01}", "E110", "{}", "virtual seconds, or `day`"),
        (
            "^{kind: hu_drift, twin: ct-01, at: 1, day: 2}",
            "E128",
            "{}",
            "in seconds and in device days",
        ),
        (
            "{kind: hu_drift, twin: ct-01, at: 5, until: ^4}",
            "E121",
            "{}",
            "until must be later than at",
        ),
        (
            "^{kind: hu_drift, twin: ct-01, day: 5, until_day: 4}",
            "E121",
            "{}",
            "until_day must be later",
        ),
        ("{kind: hu_drift, twin: ct-01, day: ^-5}", "E118", "{}", "must be >= 0"),
        ("{kind: hu_drift, twin: ^ct-11, day: 5}", "E120", "{}", "did you mean ct-01?"),
        ("{kind: tube_wear, twin: ct-01, at: 1, share: ^0}", "E118", "{}", "must be > 0"),
        ("{kind: tube_failure, twin: ct-01, at: 1, ^until: 2}", "E109", "{}", "unknown key"),
        (
            "{kind: kernel_change, twin: ct-01, at: 1, kernel: ^sharp}",
            "E126",
            "{}",
            "soft, standard, lung, bone",
        ),
    ],
)
def test_scenario_rejects_invalid_scanner_incident(
    refusal: Refusal, incident: str, code: str, place: str, says: str
) -> None:
    line = f"incidents: [{incident}]"
    error = refusal(incidents=f"[{incident.replace('^', '')}]", device=place or None)
    assert (error.code, error.where.rpartition("s.yaml:")[2]) == (
        code,
        f"6:{line.index('^') + 1}",
    ), str(error)
    assert says in str(error)


def test_scenario_rejects_scanner_incident_targeting_cloud(refusal: Refusal) -> None:
    error = refusal(
        incidents="[{kind: hu_drift, twin: cloud, day: 1}]", device="{}", cloud="{use: fedavg}"
    )
    assert (error.code, error.where.rpartition("s.yaml:")[2]) == ("E120", "6:36")


def test_scanner_simulation_and_study_arrivals_are_off_by_default(write: Write) -> None:
    assert (load_scenario(write()).device, load_scenario(write()).arrivals) == (None, None)
    scenario = load_scenario(write(device="{}", arrivals="{}"))
    assert scenario.device is not None
    assert scenario.arrivals is not None
    assert (
        scenario.device.history,
        scenario.device.quarantine,
        scenario.arrivals.rate,
    ) == (25, True, 4.0)


def test_scenario_derives_phantom_protocol_from_clinical_settings(write: Write) -> None:
    bone = AcquisitionSettings(kernel="bone", dose=0.5, slice_mm=3)
    device = load_scenario(write(device="{}")).device
    assert device is not None
    assert device.build_simulation_config(bone).protocol == PhantomProtocol(
        kernel="bone", mas=50, slice_mm=3
    )


def test_scenario_accepts_cloud_incidents_when_cloud_is_configured(write: Write) -> None:
    incidents = (
        "[{kind: outage, twin: cloud, at: 1, until: 2}, {kind: slow_link, link: [ct-01, cloud],"
        " at: 0}]"
    )
    assert len(load_scenario(write(incidents=incidents, cloud="{use: fedavg}")).incidents) == 2


@pytest.mark.parametrize(
    ("content", "code", "says"),
    [
        ("", "E103", "empty"),
        ("# nothing\n---\n", "E103", "empty"),
        ("- a\n- b\n", "E104", "the file contains a list"),
        ("just text", "E104", "a single value"),
        (text() + "x:\n\ty: 1\n", "E105", "tab"),
        (text() + "---\n" + text(), "E106", "second document"),
        (b"name: \xff\xfe\n", "E107", "not UTF-8"),
        ("name: x".encode("utf-16-le"), "E107", "U+0000"),
        (b"name: a\x00b\n", "E107", "U+0000"),
        (text() + "rounds: 6\n", "E108", "rounds is written twice"),
        (text() + "x: &a [*a]\n", "E114", "contains itself"),
        (text() + "x: " + "[" * 3000 + "]" * 3000, "E115", "32 levels"),
        (text() + "x: !!python/object/apply:os.system [id]\n", "E116", "tags"),
        ("#" * 1_000_001, "E117", "1 MB"),
    ],
)
def test_load_scenario_rejects_malformed_file(
    refusal: Refusal, content: str | bytes, code: str, says: str
) -> None:
    error = refusal(content)
    assert error.code == code
    assert says in str(error)
    assert "s.yaml" in error.where


def test_missing_scenario_file_error_suggests_similar_file_name(write: Write) -> None:
    path = write()
    path.rename(path.with_name("night-shift.yaml"))
    for wrong in ("nightshift.yaml", "night-shift", "night_shift.yml"):
        with pytest.raises(ScenarioError, match=r"E101 .*did you mean .*night-shift\.yaml"):
            load_scenario(path.with_name(wrong))


@pytest.mark.parametrize("name", ["nul\x00byte.yaml", "x" * 300 + ".yaml", "s.yaml/inside.yaml"])
def test_load_scenario_rejects_invalid_path(write: Write, name: str) -> None:
    with pytest.raises(ScenarioError, match=r"E10[12]"):
        load_scenario(write().parent / name)


@pytest.mark.slow
def test_scenario_rejects_too_many_variants_before_validating_them(write: Write) -> None:
    # each would be refused by itself: that none is shows that they are counted first
    variants = ", ".join(f"v{i}: {i}" for i in range(10_000))
    with pytest.raises(ScenarioError, match=r"E118 .*the scenario has 10,000 variants"):
        load_scenario(write(), [f"variants={{{variants}}}"])


@pytest.mark.parametrize("name", ["a/" * 2500 + "x", "x" * 300])
def test_scenario_rejects_overlong_data_path(write: Write, name: str) -> None:
    with pytest.raises(ScenarioError, match=r"E102 .*data\.path"):
        load_scenario(write(), [f"data={{use: images, path: {name}}}"])


def test_load_scenario_rejects_directory_or_named_pipe(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=r"E102 .*a folder"):
        load_scenario(tmp_path)
    os.mkfifo(tmp_path / "pipe.yaml")
    with pytest.raises(ScenarioError, match=r"E102 .*not a regular file"):
        load_scenario(tmp_path / "pipe.yaml")


@pytest.mark.skipif(os.geteuid() == 0, reason="root reads everything")
def test_unreadable_scenario_file_error_includes_errno(write: Write) -> None:
    path = write()
    path.chmod(0)
    with pytest.raises(ScenarioError, match=r"E102 .*EACCES"):
        load_scenario(path)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_load_scenario_accepts_bom_and_crlf(write: Write, encoding: str) -> None:
    assert load_scenario(write(text().replace("\n", "\r\n").encode(encoding))).rounds == 5


@pytest.mark.parametrize(
    ("links", "cause"),
    [
        ("{bandwidth: 250,000}", "no comma"),
        ("{latency: 0,05}", "no comma"),
        ("{bandwidth: 250 000}", "must be a number"),
    ],
)
def test_number_with_local_separators_is_refused(write: Write, links: str, cause: str) -> None:
    with pytest.raises(ScenarioError, match=cause):
        load_scenario(write(links=links))


def test_point_is_the_decimal_mark_as_in_every_yaml_file(write: Write) -> None:
    assert load_scenario(write(links="{latency: 2.500}")).links.latency == 2.5
    with pytest.raises(ScenarioError, match="whole number"):
        load_scenario(write(rounds="1.000"))


@pytest.mark.parametrize("method", [None, "gossip", "hybrid"])
def test_policy_keys_without_use_configure_the_default_policy(
    write: Write, method: str | None
) -> None:
    path = write(pace="{deadline: 2}")
    scenario = load_scenario(path, ["task.key_slices=0.5"], method=method)
    assert (get_policy_name(scenario.pace), scenario.pace.deadline) == ("synchronous", 2)
    assert (get_policy_name(scenario.task), scenario.task.key_slices) == ("classification", 0.5)


def test_scenario_without_seed_gets_random_seed(write: Write) -> None:
    first, second = load_scenario(write(seed=None)), load_scenario(write(seed=None))
    assert first.seed_chosen
    assert first.seed != second.seed


def test_scenario_name_defaults_to_file_stem(write: Write) -> None:
    assert load_scenario(write(name=None)).name == "s"


def test_scenario_accepts_scientific_notation_without_decimal_point(write: Write) -> None:
    scenario = load_scenario(write(training="{lr: 1e-3, batch: 1e1}", links="{bandwidth: 5e7}"))
    assert (scenario.training.lr, scenario.training.batch, scenario.links.bandwidth) == (
        0.001,
        10,
        5e7,
    )


def test_relative_paths_resolve_against_scenario_folder_then_working_directory(
    write: Write, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    (elsewhere / "here.safetensors").touch()
    (tmp_path / "beside.safetensors").touch()
    monkeypatch.chdir(elsewhere)
    for name, folder in (("beside", tmp_path), ("here", elsewhere)):
        assert load_scenario(write(model=f"{{weights: {name}.safetensors}}")).model.weights == str(
            folder / f"{name}.safetensors"
        )


def test_scenario_supports_yaml_aliases_and_merge_keys(write: Write) -> None:
    scenario = load_scenario(
        write(twins="{ct-01: &slow {vendor: GE, speed: 0.5}, ct-02: {<<: *slow, dose: 2}}")
    )
    assert (
        scenario.twins["ct-02"].vendor,
        scenario.twins["ct-02"].speed,
        scenario.twins["ct-02"].dose,
    ) == ("GE", 0.5, 2.0)


@pytest.mark.slow
def test_load_scenario_raises_no_unhandled_exception_on_wrong_value_types(write: Write) -> None:
    """Every key with every kind of wrong value."""
    values = [
        "null",
        "[]",
        "{}",
        "-1",
        "1e400",
        "x",
        "'2'",
        "[[[]]]",
        "{use: null}",
        "{use: {}}",
        "{kind: 3}",
        "{a: {b: c}}",
        "true",
    ]
    others = [
        "model",
        "training",
        "transfer",
        "cloud",
        "links",
        "twins",
        "incidents",
        "variants",
        "seeds",
        "version",
        "device",
        "arrivals",
    ]
    for key in (*KEYS, *others):
        for value in values:
            path = write(**{key: value})
            try:
                load_scenario(path)
            except P2pftlError as error:
                assert error.where.startswith(str(path)), (key, value)  # noqa: PT017
