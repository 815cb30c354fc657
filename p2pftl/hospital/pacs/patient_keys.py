"""Compare pseudonymous patient keys, which have the form `ID` or `ID-ISSUER`.

The two parts are pseudonyms of the PatientID and of the institution that issued it. A key without
an issuer may refer to any patient with that PatientID.
"""

ID_LENGTH = 24

_ID = f"substr(series.patient, 1, {ID_LENGTH})"
PATIENT_LABEL = f"""(
    SELECT cells FROM own_labels AS labels WHERE labels.key BETWEEN {_ID} AND {_ID} || '.' AND (
        (labels.key = series.patient AND labels.key != {_ID}) OR {_ID} NOT IN (
            SELECT substr(patient, 1, {ID_LENGTH}) FROM (
                SELECT patient FROM series UNION SELECT key FROM own_labels
                UNION SELECT patient FROM withdrawn
            ) WHERE patient GLOB '*-*' GROUP BY 1 HAVING count(*) > 1
        )
    ) ORDER BY labels.key DESC
)"""
"""SQL for the patient-level label of a row of `series`.

If several issuers use the PatientID, the label and the series must both name the issuer.
"""


def remove_issuer_suffix(patient: str) -> str:
    """Remove the issuer suffix from a patient key, leaving the PatientID's pseudonym."""
    return patient.partition("-")[0]


def may_be_same_patient(first: str, second: str) -> bool:
    """Return whether two patient keys have the same PatientID and no conflicting issuers."""
    return first in (second, remove_issuer_suffix(second)) or second == remove_issuer_suffix(first)
