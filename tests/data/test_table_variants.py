"""A typed file gives the clean one's result however it was saved, or a message says why not."""

import csv
import io
import re

import pytest

from p2pftl.core.errors import DataError
from p2pftl.data.dicom.box_table import read_box_table
from p2pftl.data.findings import WarningCollector
from p2pftl.data.manifest import read_manifest
from p2pftl.data.tables import read_table, read_table_text
from p2pftl.hospital.qa.limits import QaProtocol
from p2pftl.hospital.readers.qa_table import TargetScanner, read_qa_table
from p2pftl.policies.network_files import OutageTable, TopologyFile
from tests.support.data.workbook import write_workbook

SCANNER = TargetScanner("ct", "GE", QaProtocol(120, None, None, 5), ())


def read_labels(path):
    rows = read_manifest(str(path), None, ["volume"]).rows
    return [(row.file.name, row.patient, row.targets) for row in rows]


def read_edges(path):
    topology = TopologyFile(str(path)).build(0)
    return topology.names, topology.links


def read_outages(path):
    return [*OutageTable(str(path)).list_parts("", cloud=False).values()]


def read_qa(path):
    return repr(read_qa_table(path, SCANNER, 2e9).readings)


def read_boxes(path):
    return {key: one.boxes for key, one in read_box_table(str(path), str(path.parent)).items()}


SAMPLES = {
    read_labels: "file,patient,volume|a.png,Jörg,250000|b.png,1.100,12.5|c.png,1.1,",
    read_edges: "source,target,latency,bandwidth|a,b,0.25,250000|b,c,1.5,1500|c,a,2,1500",
    read_outages: "twin,at,until|a,10.5,2000|b,1500,|c,30,250000",
    read_qa: "date,water_hu,noise_hu,air_hu|2024-03-14,0.5,5.25,-1000|2024-04-02,-1.5,5,-998",
    read_boxes: "file,left,top,right,bottom|a.dcm,1.5,2,1000,40.25|b.dcm,5,6,70,1024",
}


def save(path, rows, delimiter=",", encoding="utf-8", above=""):
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter).writerows(rows)
    path.write_bytes((above + text.getvalue()).encode(encoding))
    return path


def respell(rows, thousands, decimal):
    def change(column, cell):
        if column == "patient" or not re.fullmatch(r"-?[\d.]+", cell):
            return cell
        return f"{float(cell):,g}".translate({ord(","): thousands, ord("."): decimal})

    return [[*map(change, rows[0], row, strict=True)] for row in rows]


def redate(rows, template):
    def change(found):
        month = {"03": "Mar", "04": "Apr"}[found[2]]
        return template.format(y=found[1], m=found[2], d=found[3], month=month)

    return [[re.sub(r"(\d{4})-(\d\d)-(\d\d)", change, cell) for cell in row] for row in rows]


def list_variants(path, rows):
    """Save the rows in many ways, and yield the name of each."""
    blank = [""] * len(rows[0])
    for delimiter in ",;\t|":
        for thousands, decimal in (("", "."), ("", ","), (",", "."), (".", ","), (" ", ",")):
            yield save(path, respell(rows, thousands, decimal), delimiter)
        yield save(path, [["Study, 2024", *blank[1:]], blank, *rows], delimiter)
        yield save(path, rows, delimiter, above='Our "study", in March\n\n')
        yield save(path, [["Report"], ["Date:", "2024-05-01", *blank[2:]], blank, *rows], delimiter)
        yield save(path, [*rows, blank, ["Total", *blank[2:], len(rows) - 1]], delimiter)
    for encoding in ("utf-8-sig", "utf-16", "cp1252"):
        yield save(path, rows, encoding=encoding)
    for template in (
        "{d}/{m}/{y}",
        "{m}/{d}/{y}",
        "{d}.{m}.{y}",
        "{d}-{month}-{y}",
        "{month} {d}, {y}",
    ):
        yield save(path, redate(rows, template))
    yield write_workbook(path.with_suffix(".xlsx"), [["Title"], [], *rows])


@pytest.mark.parametrize("read", SAMPLES)
def test_typed_table_gives_the_clean_result_however_it_was_saved(tmp_path, read):
    rows = [line.split(",") for line in SAMPLES[read].split("|")]
    expected = read(save(tmp_path / "table.csv", rows))
    for path in list_variants(tmp_path / "table.csv", rows):
        assert read(path) == expected, path.read_bytes()


@pytest.mark.parametrize("cell", ["250.000", "250,000"])
@pytest.mark.parametrize("delimiter", ",;")
@pytest.mark.parametrize("read", SAMPLES)
def test_number_that_the_table_leaves_open_is_refused_with_its_line(
    tmp_path, read, delimiter, cell
):
    header, first, *_ = (line.split(",") for line in SAMPLES[read].split("|"))
    whole = [re.sub(r"^(\d+)\.\d+$", r"\1", one) for one in first]
    path = save(tmp_path / "table.csv", [header, [*whole[:-1], cell]], delimiter)
    with pytest.raises(DataError, match=rf"csv:2: .*{header[-1]} is ambiguous"):
        read(path)


def read_text(tmp_path, text, **options):
    (tmp_path / "t.csv").write_text(text)
    return read_table(str(tmp_path / "t.csv"), **options)


@pytest.mark.parametrize(
    ("text", "cells"),
    [
        ("file,x\na,3.906\nb,2.500", ["3.906", "2.500"]),
        ("file;x;y\na;1.250;0,5\nb;1,250;1", ["1250", "1.250"]),
        ("file;x;y\na;1.250;0,5\nb;0.5;1", ["1.250", "0.5"]),
        ("file;x\na;1,5\nb;left\nc;right", ["1,5", "left", "right"]),
        ("twin,x,until\na,1,2\nb,2,3\ntotal,7,", ["1", "2", "7"]),
        ("file,x,\na,b,note\nc,d,note\ne,f,note", ["b", "d", "f"]),
        (",x\na.png,b\nc.png,d", ["b", "d"]),
        ("x\np1\nDoe, J.\np3", None),
    ],
)
def test_cells_and_rows_that_only_resemble_a_variant_are_kept(tmp_path, text, cells):
    table = read_text(tmp_path, text, allow_ragged=True)
    assert [row["x"] for _, row in table.lines] == (cells or ["p1", "p3"])


def test_empty_cell_changes_no_type(tmp_path):
    table = read_text(tmp_path, "stage,name\n1,a\n,b\nNA,c\n,d\n3,5")
    assert (table.has_numbers("stage"), table.has_numbers("name")) == (True, False)


def test_date_whose_order_the_column_leaves_open_is_refused(tmp_path):
    (tmp_path / "qa.csv").write_text("date,water_hu,noise_hu\n03/04/2024,0,5\n14-Mar-2024,0,5")
    with pytest.raises(DataError, match=r"qa.csv:2: .*ambiguous"):
        read_qa(tmp_path / "qa.csv")


def test_ambiguous_number_in_an_unused_column_stops_no_run(tmp_path):
    (tmp_path / "t.csv").write_text("file;label;fee\na.png;x;1.500")
    assert [row.label for row in read_manifest(str(tmp_path / "t.csv"), None).rows] == ["x"]


@pytest.mark.parametrize(("cell", "objections"), [("1.250", 1), ("1,250", 0), ("1250", 0)])
def test_privacy_objects_to_a_value_that_other_lines_decide(tmp_path, cell, objections):
    (tmp_path / "t.csv").write_text(f"file;x\na.png;{cell}\nb.png;0,5")
    notes = WarningCollector()
    read_manifest(str(tmp_path / "t.csv"), None, ["x"], notes=notes)
    assert len(notes.objections) == objections


def test_workbook_keeps_its_numbers_and_its_row_numbers(tmp_path):
    path = write_workbook(tmp_path / "t.xlsx", [[], ["patient", "x"], [7, 1.125], ["007", 250000]])
    table = read_table(str(path))
    assert [(n, row["patient"], float(row["x"])) for n, row in table.lines] == [
        (3, "7", 1.125),
        (4, "007", 250000),
    ]
    assert read_text(tmp_path, read_table_text(str(path))[0]).lines == table.lines


def test_workbook_that_is_damaged_or_has_two_tables_is_refused(tmp_path):
    rows = [["file", "label"], ["a", "b"]]
    with pytest.raises(DataError, match="2 sheets"):
        read_table(str(write_workbook(tmp_path / "two.xlsx", rows, rows)))
    assert read_table(str(write_workbook(tmp_path / "notes.xlsx", [["read me"]], rows))).lines
    (tmp_path / "cut.xlsx").write_bytes((tmp_path / "two.xlsx").read_bytes()[:200])
    with pytest.raises(DataError, match="damaged"):
        read_table(str(tmp_path / "cut.xlsx"))
