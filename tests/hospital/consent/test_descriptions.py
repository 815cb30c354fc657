"""Test that the consent screen describes the data read, the network and the values sent."""

from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import codes
from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.core.utils.terminal_text import quote_text
from p2pftl.data.sources.profiles import DataProfile
from p2pftl.hospital.membership import outgoing
from p2pftl.hospital.network.status import Scores, SiteStatus, TwinStatus
from p2pftl.policies.codecs import Dense
from p2pftl.twin.interfaces import DeviceStatus
from p2pftl.twin.transport.messages import ROUND_KINDS
from p2pftl.twin.transport.wire_format import WIRE_TYPES
from tests.support.cases import slow
from tests.support.hospital.consent_steps import agree, forge, make, read_consent
from tests.support.hospital.nodes import SCENARIO, federate, read_error

TWO = {"classes": ["a", "b"]}


@pytest.mark.parametrize(
    ("task", "data", "words"),
    [
        ("multilabel", {"use": "images", "targets": ["hiv"]}, ["columns of your table: hiv"]),
        slow("multilabel", {"use": "dicom", "targets": ["hiv"]}, ["columns of your table: hiv"]),
        slow(
            "classification", {"use": "dicom", "label": "manufacturer", **TWO}, ["Manufacturer: a"]
        ),
        slow("classification", {"use": "dicom", "label": "boxes"}, ["your boxes", "lesion"]),
        slow("classification", {"use": "npz", "test": 0.8, **TWO}, ["arrays", "test 0.8"]),
        slow(
            "classification",
            {"use": "labelled_volumes", "series": {"description": "prostate"}, **TWO},
            ["column label", "prostate"],
        ),
        slow(
            "segmentation",
            {"use": "volumes", "structures": {"liver": "tumou?r"}, "sites": ["ward7"]},
            ['match ["tumou?r"]', "ward7"],
        ),
        slow("detection", {"use": "coco_boxes", "classes": ["implant"]}, ["categories implant"]),
        slow("detection", {"use": "dicom_boxes", "block": 5}, ["VOC", "block 5"]),
    ],
)
def test_consent_screen_lists_data_and_labels_to_be_read(
    sites_folder: Path, task: str, data: dict[str, Any], words: list[str]
) -> None:
    section = {"use": task} | ({"anchors": [6, 12]} if task == "detection" else {})
    make(sites_folder, task=section, data=data, model={})
    shown = read_consent(sites_folder)["reads"]
    assert all(word in shown for word in words), shown


def test_detector_anchors_are_required_and_shown_on_consent_screen(sites_folder: Path) -> None:
    keys = {"data": {"use": "dicom_boxes"}, "model": {}}
    assert read_error(federate(sites_folder, task="detection", **keys)).startswith(
        codes.NOT_FOR_LIVE_MODE
    )
    make(sites_folder, task={"use": "detection", "anchors": [12, 24]}, **keys)
    shown = " ".join(read_consent(sites_folder).values())
    assert all(text in shown for text in ("anchors [12, 24]", "stride 8", "crop 64"))


def test_consent_screen_discloses_sharing_of_gram_matrices(sites_folder: Path) -> None:
    make(sites_folder, task="universal", method="gossip_universal", transfer="shared_blocks")
    shown = read_consent(sites_folder)
    assert "Gram matrices" in shown["leaves"]
    assert "so can any member" in shown["risks"]


def test_multilabel_federation_rejects_setting_both_classes_and_targets(sites_folder: Path) -> None:
    data = SCENARIO["data"] | {"targets": ["hiv"]}
    refused = federate(sites_folder, task="multilabel", data=data)
    assert read_error(refused).startswith(codes.CONFLICTING_SETTINGS)
    make(sites_folder, task="multilabel", data=data | {"classes": None})
    forge(sites_folder, {"data": data})
    assert read_error(agree(sites_folder, "north", "check")).startswith(codes.CONFLICTING_SETTINGS)


@pytest.mark.parametrize("keys", [{"targets": ["hiv"]}, {"test": 0.8}, {"stretch": False}], ids=str)
def test_site_rejects_data_settings_that_differ_from_consent_screen(
    sites_folder: Path, keys: dict[str, Any]
) -> None:
    make(sites_folder, task="multilabel", data={"use": "images", "targets": ["fever"], "size": 16})
    forge(sites_folder, {"data": keys})
    # Reading would give another error, as the site has no table.
    assert read_error(agree(sites_folder, "north", "check")).startswith(codes.INVALID_FEDERATION)


@pytest.mark.parametrize("keys", [{"embedding": "all"}, {"backbone": "squeezenet1_1"}], ids=str)
def test_site_rejects_model_that_differs_from_consent_screen(
    sites_folder: Path, keys: dict[str, Any]
) -> None:
    make(sites_folder)
    forge(sites_folder, {"model": keys})
    assert read_error(agree(sites_folder, "north", "check")).startswith(codes.INVALID_FEDERATION)


def test_class_names_cannot_inject_lines_into_consent_screen(sites_folder: Path) -> None:
    names = ["a\nrisks  none", "b, c", '[bold]" \u200f' + "\u3164\u2800" * 150 + "privacy  on"]
    make(sites_folder, data=SCENARIO["data"] | {"classes": names})
    rows = read_consent(sites_folder)
    assert r'"a\nrisks none", "b, c", "[bold]\" \u200f\u3164\u2800' in rows["reads"]
    assert "".join(rows.values()).isascii()
    assert "none" not in rows["risks"]


def test_quote_text_keeps_non_ascii_letters_readable() -> None:
    assert [*map(quote_text, ["non-covid", "Größe", "肺", ""])] == [
        "non-covid", '"Größe"', '"肺"', '""',
    ]  # fmt: skip


@pytest.mark.slow
def test_consent_screen_warns_of_malicious_members_only_if_backbone_is_shared(
    sites_folder: Path,
) -> None:
    make(sites_folder)
    assert "any member" in read_consent(sites_folder)["risks"]
    make(sites_folder, method="gossip_lda", training={})
    rows = read_consent(sites_folder)
    assert "any member" not in rows["risks"]
    assert "reconstructed" in rows["risks"]
    assert "records" in rows["leaves"]


@pytest.mark.parametrize(
    ("privacy", "warns"),
    [
        ({"epsilon": 3}, False),
        slow({"epsilon": 100}, True),
        slow({"epsilon": 3, "delta": 0.5}, True),
    ],
)
def test_consent_screen_warns_of_membership_inference_when_dp_is_weak(
    sites_folder: Path, privacy: dict[str, float], warns: bool
) -> None:
    make(sites_folder, privacy=privacy)
    assert ("members can test" in read_consent(sites_folder).get("risks", "")) == warns


def test_every_outgoing_field_has_description_for_consent_screen() -> None:
    def collect(*tables: Any) -> set[str]:
        return {name for table in tables for names in table.values() for name in names}

    header = {*WIRE_TYPES, *(item.name for item in fields(DeviceStatus))}
    in_header = collect(outgoing.HEADER_VALUES, outgoing.SCANNER_VALUES)
    assert header ^ in_header == {"device_status", "scanner"}
    status = {*SiteStatus.model_fields, *TwinStatus.model_fields}
    assert status ^ collect(outgoing.STATUS_VALUES) == {"twins", "scores", "scanner", "profile"}
    assert {item.name for item in fields(DataProfile)} == collect(outgoing.PROFILE_VALUES)
    assert {*Scores.model_fields} == collect(outgoing.SCORE_VALUES)
    exchanges = [find_policy("exchange", name)() for name in list_policies("exchange")]
    kinds = {*ROUND_KINDS, *(kind for one in exchanges for kind in one.list_codecs(Dense()))}
    assert kinds <= collect(outgoing.MESSAGE_VALUES)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("method", ["gossip_exact", "fedavg"])
def test_consent_screen_describes_secure_aggregation_messages(
    sites_folder: Path, method: str
) -> None:
    make(sites_folder, method=method, secure_aggregation={})
    shown = read_consent(sites_folder)["leaves"]
    assert "masked" in shown
    assert "whatever the code" not in shown


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "keys",
    [
        {"evaluate": {"subgroups": ["hiv"]}},
        slow({"model": {"covariates": {"hiv": {"range": [0, 1]}}}}),
        {"model": {"crop": 0.5}},
        slow({"model": {"blur": 1}}),
    ],
    ids=str,
)
def test_site_rejects_subgroups_covariates_or_crop_missing_from_consent(
    sites_folder: Path, keys: dict[str, Any]
) -> None:
    make(sites_folder)
    forge(sites_folder, keys)
    assert read_error(agree(sites_folder, "north", "check")).startswith(codes.INVALID_FEDERATION)
