"""A table finds its files by the fields of a template, and equal ids are never silently joined."""

import pytest

from p2pftl.core.errors import DataError
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.patients import check_patients_are_clear
from p2pftl.importing.recognition import import_folder
from tests.support.data.hospital import draw_slice, make_slice, save
from tests.support.data.imports import import_source
from tests.support.data.layouts import make_noise, write_file

FLAT = "scan_{patient}_{id}.png"
SITES = ("Nord", "Sued")


def write_flat_pictures(root):
    for k in range(24):
        write_file(root / f"scan_{k // 3:03d}_{k % 3}.png", make_noise(k))


def list_cells(data, *columns):
    return {row["file"]: tuple(row.get(name, "") for name in columns) for row in data.rows}


def write_site_pictures(root):
    lines = ["haus;patnr;bild;ergebnis;alter"]
    for k in range(24):
        site = SITES[k % 2]
        write_file(root / f"{site}/IMG{k // 2}.png", make_noise(k))
        lines.append(f"{site};{k // 4};IMG{k // 2}.png;{'ab'[k % 3 == 0]};{40 + k}")
    write_file(root / "liste.csv", "\n".join(lines))


def write_site_slices(root, pattern, tag):
    for k in range(16):
        site = SITES[k % 2]
        tags = {} if tag == "site" else {tag: site}
        data = make_slice(draw_slice(k), k, PatientID=f"{1 + k // 2}", **tags)
        file = root / pattern.format(site=site, label="ab"[k // 2 % 2], id=k)
        file.parent.mkdir(parents=True, exist_ok=True)
        save(data, file)


def count_patients(root, options):
    return len({one.patient for one in import_source(root, options).list_samples({}, 0).samples})


def test_table_of_patients_labels_each_file_of_a_stated_patient(tmp_path):
    write_flat_pictures(tmp_path)
    # The row numbers match the patients too, but in another order.
    lines = [f"{k},{7 - k},{'ab'[k < 3]},{SITES[k % 2]}" for k in range(8)]
    write_file(tmp_path / "clinical.csv", "\n".join(["row,subject_id,label,hospital", *lines]))
    data = import_folder(tmp_path, ImportOptions(files=FLAT))
    assert list_cells(data, "patient", "label", "site") == {
        f"scan_{p:03d}_{k}.png": (f"{p:03d}", "ab"[p > 4], SITES[(7 - p) % 2])
        for p in range(8)
        for k in range(3)
    }


def test_table_of_patients_and_slices_labels_each_file_by_both(tmp_path):
    write_flat_pictures(tmp_path)
    lines = [f"{k // 3},{k % 3},{k % 2}" for k in range(24)]
    write_file(tmp_path / "slices.csv", "\n".join(["patient,slice,label", *lines]))
    data = import_folder(tmp_path, ImportOptions(files=FLAT, file_column="slice"))
    expected = {f"scan_{k // 3:03d}_{k % 3}.png": (f"{k % 2}",) for k in range(24)}
    assert list_cells(data, "label") == expected


def test_table_with_several_lines_of_a_patient_is_not_joined_by_the_patient_alone(tmp_path):
    write_flat_pictures(tmp_path)
    lines = [f"{k // 3},{k % 3},{k % 2}" for k in range(24)]
    write_file(tmp_path / "slices.csv", "\n".join(["patient,slice,label", *lines]))
    with pytest.raises(DataError, match="E333"):
        import_folder(tmp_path, ImportOptions(files=FLAT, labels=tmp_path / "slices.csv"))


def test_folders_that_a_column_repeats_are_no_classes_without_a_question(tmp_path):
    write_site_pictures(tmp_path)
    with pytest.raises(DataError, match=r"E335.*ergebnis"):
        import_folder(tmp_path, ImportOptions())


def test_ids_that_restart_in_the_folders_of_an_unknown_column_are_asked_about(tmp_path):
    write_site_pictures(tmp_path)
    options = ImportOptions(label_columns=("ergebnis",))
    with pytest.raises(DataError, match=r"E335.*haus,patnr"):
        check_patients_are_clear(import_folder(tmp_path, options), options)
    stated = ImportOptions(label_columns=("ergebnis",), patient_column="haus,patnr")
    assert list_cells(import_folder(tmp_path, stated), "patient", "label") == {
        f"{SITES[k % 2]}/IMG{k // 2}.png": (f"{SITES[k % 2]}/{k // 4}", "ab"[k % 3 == 0])
        for k in range(24)
    }


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("pattern", "files", "scope"),
    [
        ("{label}/{id}.dcm", None, "InstitutionName"),
        ("{label}/{id}.dcm", None, "IssuerOfPatientID"),
        ("{site}/{label}/{id}.dcm", "{site}/{label}/{id}.dcm", "site"),
    ],
)
def test_patient_ids_that_restart_at_each_site_are_divided_only_if_the_user_says_so(
    tmp_path, pattern, files, scope
):
    root = tmp_path / "data"
    write_site_slices(root, pattern, scope)
    options = ImportOptions(files=files)
    with pytest.raises(DataError, match=f"(?i)E335.*{scope},PatientID"):
        check_patients_are_clear(import_folder(root, options), options)
    assert count_patients(root, ImportOptions(files=files, patient_column="PatientID")) == 8
    divided = ImportOptions(files=files, patient_column=f"{scope},PatientID")
    assert count_patients(root, divided) == 16


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("patient_column", "patients"), [("mrn", 8), ("InstitutionName,mrn", 16)])
def test_table_of_accession_numbers_gets_its_sites_and_patients_from_the_named_tags(
    tmp_path, patient_column, patients
):
    root = tmp_path / "data"
    root.mkdir()
    lines = ["Accession No,MRN,label"]
    for k in range(16):
        tags = {"AccessionNumber": f"A{k}", "InstitutionName": SITES[k % 2]}
        save(make_slice(draw_slice(k), k, PatientID=f"x{k}", **tags), root / f"{k}.dcm")
        lines.append(f"A{k},{1 + k // 2},{'ab'[k // 2 % 2]}")
    write_file(root / "export.csv", "\n".join(lines))
    with pytest.raises(DataError, match=r"E335.*institutionname,mrn"):
        check_patients_are_clear(import_folder(root, ImportOptions()), ImportOptions())
    options = ImportOptions(patient_column=patient_column, site_column="InstitutionName")
    assert [row["site"] for row in import_folder(root, options).rows] == 8 * ["nord", "sued"]
    assert count_patients(root, options) == patients
    assert count_patients(root, ImportOptions(patient_column="PatientID")) == 16


def test_headerless_table_of_study_folders_that_contradicts_the_top_folders_is_asked_about(
    tmp_path,
):
    root = tmp_path / "set-v1"
    lines = []
    for k in range(24):
        study = f"{('elbow', 'wrist')[k % 2]}/patient{k}/study1"
        write_file(root / study / "image1.png", make_noise(k))
        lines.append(f"set-v1/{study}/,{k // 2 % 2}")
    write_file(root / "studies.csv", "\n".join(lines))
    with pytest.raises(DataError, match="E335"):
        import_folder(root, ImportOptions())
    rows = import_folder(root, ImportOptions(labels=root / "studies.csv")).rows
    assert [row["label"] for row in rows] == [f"{k // 2 % 2}" for k in range(24)]


def test_issuer_that_some_files_lack_cannot_divide_the_patients(tmp_path):
    for k in range(8):
        tags = {"PatientID": f"{1 + k // 2}", "IssuerOfPatientID": "N" if k % 2 else ""}
        file = tmp_path / "ab"[k // 2 % 2] / f"{k}.dcm"
        file.parent.mkdir(exist_ok=True)
        save(make_slice(draw_slice(k), k, **tags), file)
    options = ImportOptions(files="{label}/*", patient_column="IssuerOfPatientID,PatientID")
    with pytest.raises(DataError, match=r"E334.*issuerofpatientid"):
        import_folder(tmp_path, options)
