"""Covariates and subgroups from the further columns of a table."""

import pytest

from p2pftl.core.errors import P2pftlError
from p2pftl.data.columns import RARE_GROUP, UNKNOWN_GROUP, Columns, Covariate, name_subgroups
from p2pftl.data.manifest import read_manifest

COLUMNS = Columns({"size": Covariate((1, 100), log=True), "Sex": Covariate(categories=("F", 1))})


def read(folder, *lines, header="size;sex"):
    rows = [f"{number}.png;a;{line}" for number, line in enumerate(lines)]
    (folder / "t.csv").write_text("\n".join([f"file;label;{header}", *rows]))
    return read_manifest(str(folder / "t.csv"), None, further=COLUMNS)


def test_covariates_are_encoded_by_declared_range_and_categories(tmp_path):
    manifest = read(tmp_path, "10,0;f", "-5;1.0", "NA;")
    expected = [(1, 0, 0, 0), (0, 1, -1, 0), (0, 0, 0, 1)]
    assert [row.covariates for row in manifest.rows] == [*map(pytest.approx, expected)]
    assert [(note.code, note.count) for note in manifest.findings] == [("E353", 1)] * 3


@pytest.mark.parametrize(
    ("line", "header", "code"),
    [("Doe;F", "size;sex", "E353"), ("3;Doe", "size;sex", "E353"), ("3;F", "Doe;sex", "E334")],
)
def test_invalid_covariate_is_rejected_without_leaking_its_value(tmp_path, line, header, code):
    with pytest.raises(P2pftlError, match=code) as caught:
        read(tmp_path, line, header=header)
    assert "doe" not in (caught.value.problem + caught.value.fix).lower()


@pytest.mark.parametrize(
    "keys", [{}, {"range": (2, 1)}, {"range": (0, 1), "log": True}, {"categories": ("a", "A")}]
)
def test_covariate_rejects_invalid_range_or_categories(keys):
    with pytest.raises(P2pftlError, match="E118"):
        Covariate(**keys).check("size")


def test_numeric_subgroups_are_binned_at_round_values():
    cells = [*(str(k + 0.123) for k in range(21)), ""]
    groups, order = name_subgroups(cells, cells, has_patients=True)
    assert order == ["up to 5", "over 5 to 10", "over 10 to 15", "over 15", UNKNOWN_GROUP]
    assert [*map(groups.count, order)] == [5, 5, 5, 6, 1]


@pytest.mark.parametrize("has_patients", [True, False])
@pytest.mark.parametrize("count", [3, 41])
@pytest.mark.parametrize("pattern", ["Doe {}", "47{}13"])
def test_subgroup_names_do_not_leak_patient_ids(pattern, count, has_patients):
    cells = [pattern.format(100 + 7 * k) for k in range(count)] * 30
    patients = cells if has_patients else [*map(str, range(len(cells)))]
    groups, order = name_subgroups(cells, patients, has_patients=has_patients)
    assert {*groups} == {*order}
    assert not any(cell in name for cell in {*cells} for name in order)


def test_rare_subgroup_values_are_pooled_into_one_group():
    order = name_subgroups([*"fFFFFMMMM"], [*"123456789"], has_patients=True)[1]
    assert order == ["F", RARE_GROUP]
