"""Compare the columns of a table that name a patient or an order with DICOM attributes."""

import re
from collections.abc import Mapping

from p2pftl.data.column_aliases import is_alias, simplify_column_name
from p2pftl.data.issuers import simplify_issuer
from p2pftl.data.tables import Table
from p2pftl.hospital.pacs.store import StudyStore

DETAIL_KEYWORDS = ("AccessionNumber", "IssuerOfPatientID", "PatientName", "PatientBirthDate")
"""The attributes, besides the PatientID, that say whose study a line means."""
_IDENTITY_COLUMNS = {keyword.lower(): keyword for keyword in DETAIL_KEYWORDS}


def pseudonymize_details(store: StudyStore, details: Mapping[str, str]) -> dict[str, str]:
    """Replace identifying DICOM values, such as the patient's name, by keyed hashes.

    Returns:
        The hash of each value that is not empty, by DICOM keyword.
    """
    pseudonyms = {}
    for keyword, value in details.items():
        if keyword == "PatientID" and value:
            pseudonyms[keyword] = store.pseudonymize_patient(value)
        elif text := normalise_identity(keyword, value):
            pseudonyms[keyword] = store.pseudonymize_uid(f"{keyword} {text}")
    return pseudonyms


def find_identity_columns(table: Table) -> dict[str, str]:
    """Map the table columns that identify a patient or an order to their DICOM keywords."""
    keywords = {}
    for column in table.columns:
        if is_alias(column, "patient"):
            keywords[column] = "PatientID"
        elif keyword := _IDENTITY_COLUMNS.get(simplify_column_name(column)):
            keywords[column] = keyword
    return keywords


def normalise_identity(keyword: str, value: str) -> str:
    """Normalise a patient identifier for comparison, so "Doe, Jane" equals "DOE^JANE"."""
    match keyword:
        case "PatientName":
            return " ".join(sorted(re.findall(r"\w+", value.partition("=")[0].casefold())))
        case "PatientBirthDate":
            return value.replace("-", "")
        case "IssuerOfPatientID":
            return simplify_issuer(value)
    return value
