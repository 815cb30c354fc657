"""Nothing of a federation runs at a site before its file, its limits and consent were checked."""

import hashlib
import json
import stat
import zipfile
from collections.abc import Callable
from datetime import date
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import Result

from p2pftl.core import codes
from p2pftl.hospital import admission
from p2pftl.hospital.membership.cards import MemberList
from p2pftl.hospital.membership.federation_file import read_federation, write_federation
from p2pftl.hospital.membership.records import Signed, format_fingerprint
from p2pftl.hospital.membership.site import open_site
from tests.support.cases import slow
from tests.support.hospital.copies import copy_sites
from tests.support.hospital.nodes import (
    SCENARIO,
    federate,
    init_sites,
    p2pftl,
    read_error,
    read_fingerprint,
)

CODE = """\
import os, pathlib
from dataclasses import dataclass
from p2pftl.policies.mixing import Uniform
pathlib.Path(os.environ["RAN"]).touch()
@dataclass(frozen=True)
class Mine(Uniform):
    pass
"""


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("sites")
    init_sites(folder)
    assert federate(folder).exit_code == 0
    return folder


@pytest.fixture
def federated_sites(template: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Three sites and their federation; the data stay in the template."""
    monkeypatch.setenv("RAN", str(tmp_path / "ran"))
    return copy_sites(template, tmp_path / "federated_sites")


def get_fingerprint(federated_sites: Path) -> str:
    return format_fingerprint(
        read_federation(federated_sites / "lung.federation").terms.fingerprint
    )


def check(federated_sites: Path, fingerprint: str = "", site: str = "north") -> Result:
    accept = fingerprint or get_fingerprint(federated_sites)
    return p2pftl(
        federated_sites,
        "site",
        "check",
        "lung.federation",
        f"--site={site}/site",
        "--accept",
        accept,
    )


def set_limits(federated_sites: Path, **limits: Any) -> None:
    file = federated_sites / "north/site/site.yaml"
    settings = yaml.safe_load(file.read_text())
    file.write_text(yaml.safe_dump(settings | {"limits": settings["limits"] | limits}))


def alter(federated_sites: Path, entry: str, change: Callable[[bytes], bytes]) -> None:
    """Change one entry of the federation file, as somebody without the organiser's key can."""
    with zipfile.ZipFile(federated_sites / "lung.federation") as archive:
        entries = {name: archive.read(name) for name in archive.namelist()}
    entries[entry] = change(entries.get(entry, b""))
    with zipfile.ZipFile(federated_sites / "lung.federation", "w") as archive:
        for name, content in entries.items():
            archive.writestr(name, content)


def sign_again(
    federated_sites: Path, changes: dict[str, Any], code: str = "", entry: str = "code/mine.py"
) -> None:
    """Change the scenario as a dishonest organiser can, without loading it."""
    file = read_federation(federated_sites / "lung.federation")
    files = {"scenario.yaml": yaml.safe_dump(file.scenario.value | changes).encode()}
    files |= {entry: code.encode()} if code else {}
    hashes = {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}
    terms = file.terms.model_copy(update={"files": hashes})
    key = open_site(federated_sites / "north/site").keys.signing
    members = Signed.sign(
        MemberList.model_validate_json(file.members.content), key, terms.fingerprint
    )
    write_federation(file.path, terms, files, members)


def test_site_private_keys_are_owner_only_and_absent_from_shared_files(
    federated_sites: Path,
) -> None:
    site = open_site(federated_sites / "north/site")
    public = (federated_sites / "north/north.card").read_bytes() + (
        federated_sites / "lung.federation"
    ).read_bytes()
    secrets = [*site.folder.rglob("*.key"), site.identity_file]
    assert not any(file.read_bytes().splitlines()[1] in public for file in secrets)
    assert str(federated_sites.parent.parent).encode() not in public  # nor a path of the organiser
    assert {stat.S_IMODE(file.stat().st_mode) for file in secrets} == {0o600}
    assert stat.S_IMODE(site.folder.stat().st_mode) == 0o700


def test_consent_asks_for_federation_fingerprint_once_without_displaying_it(
    federated_sites: Path,
) -> None:
    fingerprint, command = (
        get_fingerprint(federated_sites),
        ("site", "service", "lung.federation", "--site=west/site"),
    )
    asked = p2pftl(federated_sites, *command)
    assert read_error(asked).startswith(codes.NO_CONSENT)
    assert fingerprint not in asked.output
    assert all(word in asked.output for word in ("north", "south", "ct-01, ct-02", "no scores"))
    assert read_error(p2pftl(federated_sites, *command, "--accept", "0" * 32)).startswith(
        codes.NO_CONSENT
    )
    assert not (federated_sites / "west/site/consents").exists()
    assert (
        p2pftl(
            federated_sites, *command, "--accept", fingerprint.upper().replace("-", " ")
        ).exit_code
        == 0
    )
    unit = p2pftl(federated_sites, *command).stdout
    assert (
        f"run {federated_sites}/lung.federation --site {federated_sites}/west/site --stay\n" in unit
    )
    assert "ProtectSystem=strict" in unit
    assert "LimitNOFILE=524288" in unit


@pytest.mark.slow
def test_site_check_passes_at_relay_and_fails_when_relay_is_unreachable(
    federated_sites: Path,
) -> None:
    result = check(federated_sites)
    assert result.exit_code == 0, result.output
    assert read_error(check(federated_sites, site="south")).startswith(codes.SITE_CHECK_FAILED)


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize(
    ("entry", "change"),
    [
        ("scenario.yaml", lambda text: text.replace(b"- healthy\n  - ill", b"- ill\n  - healthy")),
        ("terms.json", lambda text: text.replace(b'"rounds": 2', b'"rounds": 3')),
        ("terms.json", lambda text: text[:-9]),
        ("members.json", lambda text: text.replace(b"127.0.0.1", b"127.0.0.2")),
        ("code/extra.py", lambda text: CODE.encode()),
        ("../outside", lambda text: b"x"),
    ],
    ids=["swapped classes", "terms", "truncated", "members", "added code", "path"],
)
def test_tampered_federation_file_is_rejected(
    federated_sites: Path, entry: str, change: Callable[[bytes], bytes]
) -> None:
    fingerprint = get_fingerprint(federated_sites)
    alter(federated_sites, entry, change)
    assert read_error(check(federated_sites, fingerprint)).startswith(codes.INVALID_FEDERATION)


@pytest.mark.slow
def test_corrupt_federation_file_never_causes_traceback(federated_sites: Path) -> None:
    content, fingerprint = (
        (federated_sites / "lung.federation").read_bytes(),
        get_fingerprint(federated_sites),
    )
    for at in [*range(0, 60, 3), *range(len(content) - 200, len(content), 3)]:
        (federated_sites / "lung.federation").write_bytes(
            content[:at] + b"\xff" + content[at + 1 :]
        )
        result = p2pftl(
            federated_sites,
            "site",
            "service",
            "lung.federation",
            "--site=west/site",
            "--accept",
            fingerprint,
        )
        assert result.exit_code in (0, 2), result.output


def test_federation_code_runs_only_after_allowlisting_and_consent(federated_sites: Path) -> None:
    code, ran = f"{CODE}# {federated_sites}\n", federated_sites.parent / "ran"
    sign_again(federated_sites, {"mixing": {"use": "mine:Mine"}}, code)
    assert read_error(check(federated_sites)).startswith(codes.SITE_LIMIT)
    set_limits(federated_sites, code=[hashlib.sha256(code.encode()).hexdigest()])
    assert read_error(check(federated_sites, "0" * 32)).startswith(codes.NO_CONSENT)
    assert not ran.exists()
    assert check(federated_sites).exit_code == 0
    assert ran.exists()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"model": {"use": "subprocess.os:system"}}, codes.SITE_LIMIT),
        slow({"model": "torch.fx.graph_module:reduce_graph_module"}, codes.SITE_LIMIT),
        ({"model": "torchvision.models:get_model"}, codes.SITE_LIMIT),
        slow(
            {"model": {"backbone": "resnet18", "weights": "IMAGENET1K_V1"}},
            codes.INVALID_FEDERATION,
        ),
        slow({"model": {"weights": "../../keys/x.safetensors"}}, codes.INVALID_FEDERATION),
        ({"topology": {"use": "file", "path": "/etc/passwd"}}, codes.INVALID_FEDERATION),
        slow(
            {"data": SCENARIO["data"] | {"manifest": "/other/table.csv"}}, codes.INVALID_FEDERATION
        ),
        slow({"topology": {"use": "file", "path": "$P2PFTL_DATA/x"}}, codes.INVALID_FEDERATION),
        ({"model": "$P2PFTL_DATA/saved"}, codes.INVALID_FEDERATION),
        slow({"sinks": [{"use": "wandb"}]}, codes.INVALID_FEDERATION),
        ({"variants": {"a": {"rounds": 1}}}, codes.INVALID_FEDERATION),
        slow({"data": 7}, codes.INVALID_FEDERATION),
        slow({"rounds": 99}, codes.INVALID_FEDERATION),  # not what the operator was shown
        ({"topology": {"use": "line", "twins": 3}}, codes.INVALID_FEDERATION),
        slow({"model": {"backbone": "squeezenet1_1"}}, codes.INVALID_FEDERATION),
        slow({"algorithm": "scaffold", "aggregator": "weighted_mean"}, codes.INVALID_FEDERATION),
    ],
)
def test_site_rejects_unsafe_or_undisclosed_settings_signed_by_organiser(
    federated_sites: Path, changes: dict[str, Any], code: str
) -> None:
    sign_again(federated_sites, changes)
    assert read_error(check(federated_sites)).startswith(code)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("limits", "privacy"),
    [
        ({"require_secure_aggregation": True}, None),
        ({"max_epsilon": 4}, None),
        ({"max_epsilon": 4}, {"epsilon": 8}),
        ({"max_epsilon": 4}, {"noise": 1}),
        ({"max_epsilon": 4}, {"epsilon": 2, "delta": 0.01}),
        ({"max_epsilon": 4}, {"epsilon": 2, "unit": "image"}),
    ],
)
def test_federation_cannot_override_site_privacy_limits(
    federated_sites: Path, limits: dict[str, Any], privacy: Any
) -> None:
    sign_again(
        federated_sites, {"privacy": privacy and {"delta": 1e-5, "unit": "patient"} | privacy}
    )
    set_limits(federated_sites, **limits)
    assert read_error(check(federated_sites)).startswith(codes.SITE_LIMIT)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"data": {"use": "images"}}, codes.CONFLICTING_SETTINGS),
        ({"data": {"use": "synthetic_ct"}}, codes.CONFLICTING_SETTINGS),
        ({"stop": {"metric": "accuracy", "patience": 2}}, codes.NOT_FOR_LIVE_MODE),
        ({"method": "pooled"}, codes.NOT_FOR_LIVE_MODE),
        (
            {
                "method": "local",
                "training": {},
                "transfer": "head",
                "knowledge": "lda",
                "exchange": "records",
                "privacy": {"epsilon": 3},
            },
            codes.NOT_FOR_LIVE_MODE,
        ),
        ({"aggregator": "push_sum"}, codes.NOT_FOR_LIVE_MODE),
        ({"pace": {"use": "synchronous", "catch_up": False}}, codes.NOT_FOR_LIVE_MODE),
        ({"pace": "asynchronous"}, codes.NOT_FOR_LIVE_MODE),
        ({"topology": {"use": "complete", "twins": 2}}, codes.INVALID_FEDERATION),
    ],
)
def test_federate_command_rejects_settings_unsupported_in_live_mode(
    federated_sites: Path, changes: dict[str, Any], code: str
) -> None:
    assert read_error(federate(federated_sites, **changes)).startswith(code)


@pytest.mark.slow
def test_known_network_needs_no_entry_in_limits(federated_sites: Path) -> None:
    assert federate(federated_sites, model="torchvision.models:shufflenet_v2_x0_5").exit_code == 0
    assert check(federated_sites).exit_code == 0


@pytest.mark.slow
def test_federation_holds_edges_and_site_calls_no_generator(
    federated_sites: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    generated = {"use": "networkx", "generator": "path_graph", "args": {"n": 3}}
    assert federate(federated_sites, topology=generated).exit_code == 0
    topology = read_federation(federated_sites / "lung.federation").scenario.value["topology"]
    assert topology["edges"] == [["ct-01", "ct-02"], ["ct-02", "ct-03"]]
    monkeypatch.delattr("p2pftl.topology.topologies.draw_named_graph")
    monkeypatch.delattr("p2pftl.topology.topologies.draw_graph")
    assert check(federated_sites).exit_code == 0
    sign_again(federated_sites, {"topology": generated})
    assert read_error(check(federated_sites)).startswith(codes.INVALID_FEDERATION)


def test_federation_keeps_the_mixing_weights_of_its_edges(federated_sites: Path) -> None:
    edges = [["ct-01", "ct-02", {"weight": 0.25}], ["ct-02", "ct-03", {"weight": 0.5}]]
    stated = {"use": "edges", "edges": edges, "weighted": True}
    result = federate(federated_sites, topology=stated, aggregator="weighted_mean")
    assert result.exit_code == 0, result.output
    topology = read_federation(federated_sites / "lung.federation").scenario.value["topology"]
    assert topology["weighted"]
    assert sorted(topology["edges"]) == sorted([*edges, *([b, a, own] for a, b, own in edges)])
    assert check(federated_sites).exit_code == 0


def test_approved_code_file_cannot_shadow_installed_module(federated_sites: Path) -> None:
    set_limits(federated_sites, code=[hashlib.sha256(b"# harmless").hexdigest()])
    sign_again(
        federated_sites,
        {"model": "torchvision.models:resnet18"},
        "# harmless",
        "code/torchvision.models.py",
    )
    assert read_error(check(federated_sites, "0")).startswith(codes.INVALID_FEDERATION)


def test_site_rejects_data_manifest_supplied_by_organiser(federated_sites: Path) -> None:
    data = read_federation(federated_sites / "lung.federation").scenario.value["data"]
    sign_again(
        federated_sites, {"data": data | {"manifest": "files/m.csv"}}, "file,label", "files/m.csv"
    )
    assert read_error(check(federated_sites)).startswith(codes.INVALID_FEDERATION)


def test_run_folder_of_different_federation_is_not_resumed(federated_sites: Path) -> None:
    folder = (
        federated_sites
        / "north/site"
        / f"lung-{get_fingerprint(federated_sites).replace('-', '')[:8]}"
    )
    folder.mkdir()
    (folder / "fingerprint").write_text("0" * 64)
    assert read_error(check(federated_sites)).startswith(codes.INVALID_FEDERATION)


@pytest.mark.slow
def test_site_requiring_secure_aggregation_rejects_group_size_of_two(federated_sites: Path) -> None:
    set_limits(federated_sites, require_secure_aggregation=True)
    assert (
        federate(federated_sites, method="gossip_exact", secure_aggregation={"k": 2}).exit_code == 0
    )
    assert read_error(check(federated_sites)).startswith(codes.SITE_LIMIT)
    assert federate(federated_sites, method="gossip_exact", secure_aggregation={}).exit_code == 0
    assert check(federated_sites).exit_code == 0


def test_secure_aggregation_group_size_counts_sites_not_twins(federated_sites: Path) -> None:
    options = ("--twin=ct-02=ct", "--twin=ct-03=ct", "--via=north", "--site=both")
    assert p2pftl(federated_sites / "south", "site", "init", "south", *options).exit_code == 0
    result = federate(
        federated_sites, method="gossip_exact", secure_aggregation={}, sites="north south"
    )
    assert read_error(result).startswith(codes.INVALID_SECURE_GROUP)


def test_federate_command_does_not_require_data_path(federated_sites: Path) -> None:
    result = federate(federated_sites, data={"use": "dicom", "classes": ["a", "b"], "size": 16})
    assert result.exit_code == 0, result.output
    assert "ignored" not in result.output
    assert (
        read_federation(federated_sites / "lung.federation").scenario.value["data"]["path"] is None
    )


def test_federate_command_rejects_missing_duplicate_or_invalid_site_identities(
    federated_sites: Path,
) -> None:
    for sites in ("south west", "north south south"):
        assert read_error(federate(federated_sites, sites=sites)).startswith(
            codes.INVALID_FEDERATION
        )
    card = json.loads((federated_sites / "west/west.card").read_text())
    (federated_sites / "west/west.card").write_text(json.dumps(card | {"certificate": card["key"]}))
    assert read_error(federate(federated_sites)).startswith(codes.INVALID_FEDERATION)


@pytest.mark.slow
def test_new_federation_member_requires_site_operator_confirmation(federated_sites: Path) -> None:
    fingerprint = read_fingerprint(federate(federated_sites, sites="north south"))
    join = ("site", "service", "lung.federation", "--accept", fingerprint)
    assert p2pftl(federated_sites, *join, "--site=south/site").exit_code == 0
    assert read_error(p2pftl(federated_sites, *join, "--site=west/site")).startswith(
        codes.NOT_A_MEMBER
    )
    add = ("federate", "--update=lung.federation", "--add=west/west.card")
    assert read_error(p2pftl(federated_sites, *add, "--site=south/site")).startswith(
        codes.NOT_A_MEMBER
    )
    assert p2pftl(federated_sites, *add, "--site=north/site").exit_code == 0

    def list_members() -> list[str]:
        site = open_site(federated_sites / "south/site")
        return [
            *admission.validate_and_ask_consent(
                site, federated_sites / "lung.federation", lambda rows: ""
            ).members.cards
        ]

    assert list_members() == ["north", "south"]
    confirm = ("site", "confirm", "west", "--site=south/site", "--accept")
    assert read_error(p2pftl(federated_sites, *confirm, fingerprint)).startswith(codes.NO_CONSENT)
    card = read_fingerprint(
        p2pftl(federated_sites / "west", "site", "renew", "--keep-keys"), "card"
    )
    assert p2pftl(federated_sites, *confirm, card).exit_code == 0
    assert list_members() == ["north", "south", "west"]
    for change in ("--remove=west", "--add=west/west.card"):  # its confirmation does not last
        assert p2pftl(federated_sites, *add[:2], change, "--site=north/site").exit_code == 0
        assert list_members() == ["north", "south"]
    remove = ("federate", "--update=lung.federation", "--remove=south", "--site=north/site")
    assert p2pftl(federated_sites, *remove).exit_code == 0
    assert read_error(p2pftl(federated_sites, *join, "--site=south/site")).startswith(
        codes.NOT_A_MEMBER
    )


@pytest.mark.slow
def test_run_reports_error_when_federation_expires_before_first_round(
    federated_sites: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pftl.hospital.site_run.get_today", lambda: date(9999, 1, 1))
    command = ("run", "lung.federation", "--site=west/site", "--executor=local")
    for _ in range(2):
        result = p2pftl(federated_sites, *command, "--accept", get_fingerprint(federated_sites))
        assert read_error(result).startswith(codes.FEDERATION_ENDED)


def test_expired_or_version_mismatched_federation_is_rejected(
    federated_sites: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fingerprint = get_fingerprint(federated_sites)
    monkeypatch.setattr(admission, "get_today", lambda: date(9999, 1, 1))
    assert read_error(check(federated_sites)).startswith(codes.FEDERATION_ENDED)
    monkeypatch.setattr("p2pftl.hospital.membership.federation_file.FORMAT_VERSION", "99.0")
    assert read_error(check(federated_sites, fingerprint)).startswith(codes.OTHER_FEDERATION)


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize(
    ("options", "code"),
    [
        ("x --twin a=ct", codes.INVALID_SITE),
        ("x --twin a=ct --url http://x", codes.INVALID_SITE),
        ("x --twin a=ct --url https://x:99999", codes.INVALID_SITE),
        ("x --twin a=ct --via x", codes.INVALID_SITE),
        ("x --twin a=ct --via y --proxy proxy", codes.INVALID_SITE),
        ("../x --twin a=ct --via y", codes.INVALID_SITE),
        ("x --twin ../a=ct --via y", codes.INVALID_SITE),
        ("x --via y", codes.INVALID_SITE),
        ("x --twin a --via y", codes.INVALID_OPTIONS),
        ("x --twin a=nowhere --via y", codes.DATA_NOT_FOUND),
        ("x --twin a=ct --via y --site site", codes.OUTPUT_EXISTS),
    ],
)
def test_site_init_rejects_invalid_options_without_creating_files(
    federated_sites: Path, options: str, code: str
) -> None:
    before = {*federated_sites.rglob("*")}
    result = p2pftl(federated_sites / "north", "site", "init", "--site=new", *options.split())
    assert read_error(result).startswith(code)
    assert {*federated_sites.rglob("*")} == before


def test_consent_screen_warns_of_image_reconstruction(federated_sites: Path) -> None:
    assert "reconstructed" in check(federated_sites, "0000").output


@pytest.mark.slow
def test_consent_names_the_values_that_an_algorithm_sends(federated_sites: Path) -> None:
    assert federate(federated_sites, algorithm="scaffold").exit_code == 0
    form = " ".join(check(federated_sites).output.split())
    assert "algorithm scaffold" in form
    assert "control: the mean gradient" in form
