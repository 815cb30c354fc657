"""Test warm starts from an earlier experiment's model, which each site verifies locally."""

import hashlib
import json
import shutil
import zipfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load, load_file, save, save_file

from p2pftl.core import codes
from p2pftl.hospital.membership.federation_file import Terms, read_federation, write_federation
from p2pftl.hospital.membership.records import Signed
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.membership.source_model import (
    EPSILON_CAVEAT,
    OMITTED_KEY,
    list_omitted_tensors,
)
from p2pftl.hospital.site_plan import build_site_federation, load_site_scenario
from p2pftl.learning.networks.model_file import encode_card, read_model_file
from p2pftl.scenario.plan import build_plan_from_federation
from tests.support import hub
from tests.support.hospital.consent_steps import agree, forge, make, read_consent
from tests.support.hospital.copies import copy_sites
from tests.support.hospital.nodes import (
    SCENARIO,
    approve,
    federate,
    find_free_port,
    init_sites,
    name_patients,
    p2pftl,
    read_error,
    read_fingerprint,
    write_pictures,
)
from tests.support.hospital.proposals import answer, get_store, propose, reuse_data
from tests.support.hospital.running_sites import SITES, stay, wait_for, wait_for_status
from tests.support.hospital.single_site import ALONE, init, join
from tests.support.runs import run_locally

SECOND: dict[str, Any] = {"name": "next", "source": {"scenario": "first.yaml"}, "transfer": "head"}


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three nodes have run lung, each with a head of its own, and then next, which is private."""
    finished_sites = tmp_path_factory.mktemp("stages")
    init_sites(finished_sites, named=True)
    shutil.rmtree(finished_sites / "north/ct")
    write_pictures(
        finished_sites / "north/ct", 1, count=60
    )  # so that its card holds the means of features
    name_patients(finished_sites / "north/ct")
    first = read_fingerprint(federate(finished_sites, method="gossip_exact", transfer="fedper"))
    shutil.copy(finished_sites / "lung.yaml", finished_sites / "first.yaml")
    with ExitStack() as stack:
        for site in SITES:
            stack.enter_context(stay(finished_sites, site, first))
        for site in SITES:
            wait_for_status(finished_sites, site, "standing by")
        second = propose(finished_sites, **SECOND, seed=2, privacy={"epsilon": 3})
        for site in SITES:
            wait_for(
                finished_sites,
                lambda site=site: get_store(finished_sites, site).read_proposal_number() == 1,
            )
            reuse_data(finished_sites, second, site)
            result = answer(finished_sites, "--accept", second, site=site)
            assert result.exit_code == 0, result.output
        for site in SITES:
            wait_for_status(finished_sites, site, second, "standing by")
    return finished_sites


@pytest.fixture
def finished_sites(finished: Path, tmp_path: Path) -> Path:
    """The sites after lung; lung.federation now starts from it, and nobody has agreed."""
    later = shutil.ignore_patterns("next*", "*.next", "sources", "*.source")
    finished_sites = copy_sites(finished, tmp_path / "finished_sites", ignore=later)
    make(finished_sites, **SECOND)
    return finished_sites


def find_model(finished_sites: Path, site: str, run: str = "lung") -> Path:
    (file,) = finished_sites.glob(f"{site}/site/{run}-*/models/*.safetensors")
    return file


def claim_weights(finished_sites: Path, weights: bytes, **changes: Any) -> None:
    """Sign, as the organiser, that these are the model of lung."""
    file, sha256 = (
        read_federation(finished_sites / "lung.federation"),
        hashlib.sha256(weights).hexdigest(),
    )
    assert file.terms.source
    source = file.terms.source.model_copy(update={"sha256": sha256} | changes)
    terms, key = (
        file.terms.model_copy(update={"source": source}),
        open_site(finished_sites / "north/site"),
    )
    members = Signed.sign(file.list_members().listed, key.keys.signing, terms.fingerprint)
    with zipfile.ZipFile(file.path) as archive:
        files = {entry: archive.read(entry) for entry in terms.files}
    write_federation(file.path, terms, files, members)


def test_single_site_sends_no_source_model_and_refuses_one_that_it_has_not_trained(
    tmp_path: Path,
) -> None:
    init(tmp_path, "--allow-non-private", "--cloud")
    assert join(tmp_path, "run", "--executor=local", method="fedavg").exit_code == 0
    shutil.copy(tmp_path / "lung.yaml", tmp_path / "first.yaml")
    make(tmp_path, **SECOND, sites="north", topology=ALONE, method="fedavg")
    assert [*read_federation(tmp_path / "lung.federation").terms.files] == ["scenario.yaml"]
    model = load_file(find_model(tmp_path, "north"))
    (source,) = tmp_path.glob("north/site/sources/*")
    backbone = load_file(source)
    assert model.keys() - backbone.keys() == {"head.weight", "head.bias"}
    backbone[min(backbone)] += 1
    claim_weights(tmp_path, save(backbone))
    assert "other weights than lung saved here" in read_error(agree(tmp_path, "north"))


@pytest.mark.slow
def test_follow_up_experiment_starts_from_previously_trained_backbone(finished: Path) -> None:
    card, first = read_model_file(find_model(finished, "north"))
    for site in SITES:
        file = find_model(finished, site, "next")
        own_card, second = read_model_file(file)
        changed = {name for name in first if not np.array_equal(first[name], second[name])}
        assert changed == {*card[OMITTED_KEY]} < {*first}
        assert json.loads((file.parents[1] / "summary.json").read_text())["status"] == "done"
        assert EPSILON_CAVEAT in own_card["caveats"]
        assert EPSILON_CAVEAT in (finished / f"{site}.log").read_text()
    assert EPSILON_CAVEAT not in card["caveats"]


@pytest.mark.slow
def test_warm_start_weights_exclude_head_and_feature_statistics(finished_sites: Path) -> None:
    card, model = read_model_file(find_model(finished_sites, "north"))
    assert card["familiar"]
    backbone = save({name: model[name] for name in model.keys() - {*card[OMITTED_KEY]}})
    assert [*read_federation(finished_sites / "lung.federation").terms.files] == ["scenario.yaml"]
    assert [file.read_bytes() for file in finished_sites.glob("north/site/sources/*")] == [backbone]
    make(
        finished_sites,
        model={"backbone": "compact", "weights": str(find_model(finished_sites, "north"))},
    )
    with zipfile.ZipFile(finished_sites / "lung.federation") as archive:
        assert archive.read("files/ct-01.safetensors") == backbone


@pytest.mark.slow
def test_folder_name_collision_cannot_disguise_source_model_as_dp_trained(
    finished_sites: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # An organiser finds two salts with the same 32 bits of fingerprint in seconds.
    folders = {"lung": find_model(finished_sites, "south").parents[1].name, "next": "next"}
    monkeypatch.setattr(Terms, "folder_name", property(lambda terms: folders[terms.name]))
    file, (weights,) = (
        finished_sites / "lung.federation",
        finished_sites.glob("north/site/sources/*"),
    )
    second = file.read_bytes()
    make(finished_sites, transfer="head", privacy={"epsilon": 1})
    assert "belongs to another federation" in read_error(agree(finished_sites))
    private = read_federation(file).terms.fingerprint
    file.write_bytes(second)
    claim_weights(finished_sites, weights.read_bytes(), federation=private)
    assert "has no model of lung" in read_error(agree(finished_sites))


@pytest.mark.slow
def test_classifier_head_is_stripped_from_detector_warm_start_weights(finished_sites: Path) -> None:
    write_pictures(finished_sites / "public", 1, count=60)
    ran = run_locally(
        finished_sites / "first.yaml",
        "--set",
        f"data.path={finished_sites}/public",
        out=finished_sites / "run",
    )
    assert ran.code == 0, ran.err
    model = {"backbone": "compact", "weights": str(ran.folder / "models/ct-01.safetensors")}
    data = {"use": "coco_boxes", "classes": ["nodule"], "size": 128}
    task = {"use": "detection", "anchors": [16]}
    make(finished_sites, model=model, data=data, task=task)
    with zipfile.ZipFile(finished_sites / "lung.federation") as archive:
        sent = load(archive.read("files/ct-01.safetensors"))
    assert load_file(model["weights"]).keys() - sent.keys() == {"head.weight", "head.bias"}

    card, tensors = read_model_file(Path(model["weights"]))
    del card["head_tensors"]  # as version 0.2.0 wrote it
    save_file(tensors, model["weights"], encode_card(card, tensors))
    refused = federate(finished_sites, model=model, data=data, task=task)
    assert read_error(refused).startswith(codes.PRIVACY_LEAK)
    make(finished_sites, model=model)  # a classifier has the same names for its head
    with zipfile.ZipFile(finished_sites / "lung.federation") as archive:
        assert load(archive.read("files/ct-01.safetensors")).keys() == sent.keys()


@pytest.mark.slow
def test_consent_screen_shows_source_model_privacy_and_new_recipients(
    finished_sites: Path, finished: Path
) -> None:
    (finished_sites / "east").mkdir()
    p2pftl(
        finished_sites / "east", "site", "init", "east", "--twin=ct-03=../west/ct", "--via=north"
    )
    make(finished_sites, **SECOND, sites="north south east", privacy={"epsilon": 3})
    rows, first = read_consent(finished_sites), read_federation(finished / "lung.federation").terms
    assert first.fingerprint.hex()[:16] in rows["source"].replace("-", "").replace(" ", "")
    for part in ("equal to this site's own", "lung: no differential privacy", "reaches east"):
        assert part in rows["source"]
    assert "NOT cover what lung" in rows["privacy"]
    assert "has no model of lung" in read_error(agree(finished_sites, "east"))


@pytest.mark.slow
def test_site_rejects_tampered_warm_start_weights(finished_sites: Path) -> None:
    card, model = read_model_file(file := find_model(finished_sites, "north"))
    model[min(model.keys() - {*card[OMITTED_KEY]})] += 1
    forge(
        finished_sites,
        {"model": {"weights": "files/w.safetensors"}},
        {"files/w.safetensors": save(model)},
    )
    assert read_error(agree(finished_sites)).startswith(codes.INVALID_FEDERATION)
    save_file(model, file, encode_card(card, model))
    make(finished_sites, **SECOND)
    assert "other weights than lung saved here" in read_error(agree(finished_sites))
    shutil.copytree(finished_sites / "north/site/sources", finished_sites / "south/site/sources")
    assert "other weights than lung saved here" in read_error(agree(finished_sites))


@pytest.mark.slow
def test_warm_start_hash_check_cannot_confirm_guess_of_private_head(finished_sites: Path) -> None:
    claim_weights(finished_sites, save(load_file(find_model(finished_sites, "south"))))
    assert "other weights than lung saved here" in read_error(agree(finished_sites))


@pytest.mark.slow
def test_site_without_source_model_accepts_copy_approved_by_hash(finished_sites: Path) -> None:
    assert agree(finished_sites, "west").exit_code == 0
    for site in ("south", "west"):
        find_model(finished_sites, site).unlink()
    assert agree(finished_sites, "west").exit_code == 0
    (original,) = finished_sites.glob("west/site/sources/*")
    assert f"copy sources/{original.name}" in read_error(agree(finished_sites))
    copy = shutil.copytree(original.parent, finished_sites / "south/site/sources") / original.name
    assert "is not approved" in read_error(agree(finished_sites))
    approve(finished_sites / "south/site", original.stem)
    assert "NOT verified" in read_consent(finished_sites)["source"]
    save_file({name: part + 1 for name, part in load_file(original).items()}, copy)
    assert "does not match the hash" in read_error(agree(finished_sites))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"source": {"scenario": "first.yaml", "head": True}}, codes.PRIVACY_LEAK),
        ({"model": {"backbone": "resnet18"}}, codes.CONFLICTING_SETTINGS),
        ({"source": {"scenario": "lung.yaml"}}, codes.SOURCE_RUN_INCOMPLETE),
    ],
)
def test_federate_command_rejects_invalid_source_experiment(
    finished_sites: Path, changes: dict[str, Any], code: str
) -> None:
    assert read_error(federate(finished_sites, **SECOND | changes)).startswith(code)


@pytest.mark.slow
def test_lda_experiment_starts_from_backbone_fine_tuned_by_fedavg(tmp_path: Path) -> None:
    def run(**changes: Any) -> None:
        fingerprint = read_fingerprint(
            federate(tmp_path, "--out=lung.federation", **common, **changes)
        )
        options = "--site=north/site", "--executor=local", "--accept", fingerprint
        if "source" in changes:  # the second experiment may read the same data only on request
            refused = p2pftl(tmp_path, "run", "lung.federation", *options)
            assert read_error(refused).startswith(codes.INVALID_SITE)
            reuse_data(tmp_path, fingerprint, "north")
        result = p2pftl(tmp_path, "run", "lung.federation", *options)
        assert result.exit_code == 0, result.output

    hub.save_timm_model(tmp_path / "tiny")
    write_pictures(tmp_path / "north/ct", 1, count=15)
    options = "--cloud", "--allow-non-private", "--files-per-patient=1", "--twin=ct-01=ct"
    url = f"--url=https://127.0.0.1:{find_free_port()}"
    p2pftl(tmp_path / "north", "site", "init", "north", url, *options)
    hashes = [hashlib.sha256(file.read_bytes()).hexdigest() for file in tmp_path.glob("tiny/*")]
    approve(tmp_path / "north/site", *hashes)
    common: dict[str, Any] = {"sites": "north", "topology": ALONE, "model": "./tiny"}
    run(method="fedavg", transfer="lora")
    shutil.copy(tmp_path / "lung.yaml", tmp_path / "first.yaml")
    run(**SECOND, method="fedavg", knowledge="lda")
    first, second = (read_model_file(find_model(tmp_path, "north", n))[1] for n in ("lung", "next"))
    changed = {name for name in first if not np.array_equal(first[name], second[name])}
    assert changed == {"head.weight", "head.bias"}
    third = federate(tmp_path, **common, **SECOND | {"source": {"scenario": "lung.yaml"}})
    assert "has not trained one backbone" in read_error(third)


@pytest.mark.parametrize(
    ("changes", "is_source"),
    [
        ({}, True),
        ({"transfer": "fedper"}, True),
        ({"transfer": {"use": "fedper", "layers": 2}}, False),
        ({"transfer": "head"}, False),
        ({"fine_tune": 1}, False),
        ({"method": "gossip"}, False),
        ({"method": "local"}, False),
    ],
)
def test_warm_start_source_requires_identical_trained_backbone_at_all_sites(
    changes: dict[str, Any], is_source: bool
) -> None:
    values = SCENARIO | {"method": "fedavg", "data": SCENARIO["data"] | {"path": None}} | changes
    plan = build_plan_from_federation(
        build_site_federation(load_site_scenario(values, Path("s.yaml")))
    )
    assert bool(list_omitted_tensors(plan)) == is_source
