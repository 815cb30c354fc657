"""Write the smallest Excel workbook that holds some rows."""

import zipfile
from html import escape

_BASE = "http://schemas.openxmlformats.org"
_OFFICE = f"{_BASE}/officeDocument/2006/relationships"
_MAIN = f'xmlns="{_BASE}/spreadsheetml/2006/main"'


def write_workbook(path, *sheets):
    numbers = range(len(sheets))
    names = "".join(f'<sheet name="s{k}" sheetId="{k + 1}" r:id="r{k}"/>' for k in numbers)
    with zipfile.ZipFile(path, "w") as book:
        book.writestr("_rels/.rels", _link("officeDocument", ["xl/workbook.xml"]))
        book.writestr(
            "xl/_rels/workbook.xml.rels", _link("worksheet", [f"{k}.xml" for k in numbers])
        )
        book.writestr(
            "xl/workbook.xml",
            f'<workbook {_MAIN} xmlns:r="{_OFFICE}"><sheets>{names}</sheets></workbook>',
        )
        for k, rows in enumerate(sheets):
            cells = "".join(f"<row>{''.join(map(_format_cell, row))}</row>" for row in rows)
            book.writestr(
                f"xl/{k}.xml", f"<worksheet {_MAIN}><sheetData>{cells}</sheetData></worksheet>"
            )
    return path


def _link(kind, targets):
    links = "".join(
        f'<Relationship Id="r{k}" Type="{_OFFICE}/{kind}" Target="{target}"/>'
        for k, target in enumerate(targets)
    )
    return f'<Relationships xmlns="{_BASE}/package/2006/relationships">{links}</Relationships>'


def _format_cell(value):
    if isinstance(value, str):
        return f'<c t="inlineStr"><is><t>{escape(value)}</t></is></c>'
    return f"<c><v>{value}</v></c>"
