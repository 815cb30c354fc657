"""Keys of patients in the index: the pseudonym of the PatientID, then `-` and that of its issuer.

A key without an issuer, as in all rows of earlier versions, may be any patient with that id.
"""

from __future__ import annotations

ID_LENGTH = 24

_ID = f"substr(series.patient, 1, {ID_LENGTH})"
PATIENT_LABEL = f"""(
    SELECT cells FROM labels WHERE labels.key BETWEEN {_ID} AND {_ID} || '.' AND (
        (labels.key = series.patient AND labels.key != {_ID}) OR {_ID} NOT IN (
            SELECT substr(patient, 1, {ID_LENGTH}) FROM (
                SELECT patient FROM series UNION SELECT key FROM labels
                UNION SELECT patient FROM withdrawn
            ) WHERE patient GLOB '*-*' GROUP BY 1 HAVING count(*) > 1
        )
    ) ORDER BY labels.key DESC
)"""
"""SQL for the label of the patient of a row of `series`. A shared id needs the issuer in both."""


def drop_issuer(patient: str) -> str:
    """Return the part of a key that stands for the PatientID."""
    return patient.partition("-")[0]


def may_be_same(first: str, second: str) -> bool:
    """Return whether two keys have one id, and not two different issuers."""
    return first in (second, drop_issuer(second)) or second == drop_issuer(first)
