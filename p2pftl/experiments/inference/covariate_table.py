"""Find the covariates of new images in a table, for `predict --table`."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError
from p2pftl.data.columns import Columns
from p2pftl.data.dicom.folder import find_row_by_issuer
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.manifest import ManifestRow, parse_manifest
from p2pftl.data.tables import read_table
from p2pftl.experiments.inference.trained_model import TrainedModel
from p2pftl.importing.synonyms import accept_file_synonym, ignore_origins


@dataclass(frozen=True, repr=False)
class CovariateTable:
    """A lookup table of the covariates (non-image model inputs) of each image.

    Rows are indexed by file or DICOM id, and then by the issuer of the id.
    """

    name: str
    id_field: str
    lines: dict[str, dict[str, ManifestRow]]
    notes: Sequence[str]

    def look_up(self, file: str, header: SliceHeader | None) -> npt.NDArray[np.float32]:
        """Return the covariates [K] of an image or volume, or raise E353 if it has no row."""
        path = Path(os.path.abspath(file))
        keys = [getattr(header, self.id_field, "")] if self.id_field else [path, *path.parents]
        for key in map(str, keys):
            if row := find_row_by_issuer(self.lines.get(key, {}), header.issuer if header else ""):
                return np.array(row.covariates, np.float32)
        fix = (
            "add a line, with empty cells for unknown values; file paths are relative to the"
            " table's folder"
        )
        problem = "the covariate table has no line for one of the images"
        raise DataError(codes.INVALID_COVARIATE, problem, where=self.name, fix=fix)


def read_covariates(model: TrainedModel, table: Path | None) -> CovariateTable | None:
    """Read the covariate table for a model, or return None if the model takes no covariates.

    Raises:
        P2pftlError: E620 if a required table is missing or an unnecessary one is given; also the
            errors of `read_manifest`
    """
    covariates = model.data.model.covariates
    where = str(model.path)
    if table is None:
        if not covariates:
            return None
        problem = f"the model needs {', '.join(covariates)} in addition to each image"
        fix = f"give files, and as --table a CSV table with the columns file,{','.join(covariates)}"
        raise UsageError(codes.CANNOT_USE_MODEL, problem, where=where, fix=fix)
    if not covariates:
        problem = "the model takes no covariates"
        fix = "leave out --table"
        raise UsageError(codes.CANNOT_USE_MODEL, problem, where=where, fix=fix)
    manifest = parse_manifest(
        ignore_origins(accept_file_synonym(read_table(str(table), checks_numbers=False))),
        os.path.abspath(table.expanduser().parent),
        (),
        allow_ids=True,
        further=Columns(covariates),
        has_labels=False,
    )
    lines: dict[str, dict[str, ManifestRow]] = {}
    for row in manifest.rows:
        lines.setdefault(row.id or str(row.file), {})[row.issuer] = row
    return CovariateTable(str(table), manifest.id_field, lines, [*map(str, manifest.findings)])
