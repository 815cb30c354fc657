import pytest

from p2pftl.hospital.readers.protocol_names import clean_protocol_name, label_protocol


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("Thorax^TAP (Adult)", "Thorax TAP (Adult)"),
        ("5.1 Routine Chest 1.25mm 120 kV", "5.1 Routine Chest 1.25mm 120 kV"),
        ("ThoraxRoutine", "ThoraxRoutine"),
        ("Schädel_nativ", "Schädel nativ"),
        ("CAP+C", "CAP+C"),
        ("CAP-C", "CAP-C"),
        ("Chest Miller, Jane", "Chest *"),
        ("ChestMiller", ""),
        ("Chest 12.03.1950", "Chest *"),
        ("Chest 12 03 50", "Chest *"),
        ("Chest 4711081s", "Chest *"),
        ("12.03 Miller Chest", "* Chest"),
        ("Head 山田 <b>", "Head *>"),
        ("=Head\x1b", "*Head"),
        ("1234567", ""),
    ],
)
def test_protocol_name_redaction_keeps_only_known_words_and_quantities(
    text: str, name: str
) -> None:
    assert clean_protocol_name(text) == name


def test_protocol_name_redaction_honours_site_allowlist() -> None:
    assert clean_protocol_name("IH_KUB v2", ["ih_*"]) == "IH_KUB v2"
    assert clean_protocol_name("KUB Miller", ["ih_*"]) == "KUB *"
    assert clean_protocol_name("=cmd()\n", ["*"]) == "cmd()"


def test_redacted_protocol_label_adds_body_region_and_scan_mode() -> None:
    assert label_protocol(["", "Chest"], "chest", "spiral") == "Chest"
    assert label_protocol(["Routine *"], "chest", "spiral") == "Routine * (chest, spiral)"
    assert label_protocol([""], "", None) == "unnamed"
