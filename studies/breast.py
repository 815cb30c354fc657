"""Name the patients of the breast ultrasound, whose Egyptian collection has none."""

import tempfile
from pathlib import Path

from p2pftl.data.sources.images import Images
from p2pftl.data.sources.whole_study import list_whole_study
from studies.tables import Row, read_manifest, write_table

UNNAMED_SITE = "cairo"


def read_breast_cases(data: Path) -> list[Row]:
    """Return the manifest with one patient for each Egyptian image and its near copies.

    The manifest gives each of these images a patient of its own, which p2pftl would use as stated.
    Of files with equal content, only the first is kept.
    """
    by_content: dict[bytes, Row] = {}
    for row in read_manifest(data):
        by_content.setdefault((data / row["file"]).read_bytes(), row)
    rows = [*by_content.values()]
    with tempfile.TemporaryDirectory() as folder:
        table = Path(folder, "unnamed.csv")
        write_table(table, ("file", "label"), (row for row in rows if row["site"] == UNNAMED_SITE))
        catalogue = list_whole_study(Images(path=str(data), manifest=str(table)), {}, 0)
    groups = {Path(sample.file).name: sample.patient for sample in catalogue.samples}
    return [
        row | {"patient": f"{UNNAMED_SITE}-{groups[Path(row['file']).name]}"}
        if row["site"] == UNNAMED_SITE
        else row
        for row in rows
    ]
