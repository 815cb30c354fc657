"""Assign DICOM slices to patients, even if PatientID is missing, shared or reused.

A split must keep each patient's images together, so every slice needs a patient key:

- A patient named in the manifest overrides the header.
- If PatientID is empty or a placeholder such as ANONYMOUS, each study counts as one patient.
- Otherwise PatientID identifies the patient. If several issuers or institutions use it, a warning
  tells the user how to state that they are different people.
"""

import re
from collections.abc import Collection, Sequence

from p2pftl.core import codes
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.findings import SkipReason
from p2pftl.data.grouping import group_by
from p2pftl.data.issuers import simplify_issuer
from p2pftl.data.patients import merge_linked_patient_keys

MANY_STUDIES = 20  # per PatientID; more than the follow-up of one patient usually produces
# Placeholders that de-identification writes for every patient. An id with further digits or letters
# is a pseudonym.
_PLACEHOLDER = re.compile(
    r"(anon(ym(e|ous|i[sz]ed?|isiert)?)?|unknown|none|null|n/?a|no ?id|removed|de-?identified"
    r"|patient|id|[0x\W_])+",
    re.IGNORECASE,
)
_NAME_THEM = "a column patient in the table overrides this"
_NO_ID = SkipReason(codes.PATIENT_IDENTITY, "have no PatientID: each study counts as one patient")
_ONE_ID = SkipReason(
    codes.PATIENT_IDENTITY,
    f"have one PatientID for everybody: each study counts as one patient; {_NAME_THEM}",
)
_MANY = SkipReason(
    codes.PATIENT_IDENTITY,
    f"belong to a patient with {MANY_STUDIES} studies or more: is the PatientID shared?",
)
_SHARED = (
    "have a PatientID that another {} uses too: counted as one patient; if they are different"
    " people, import them with --patient-column {},PatientID"
)
_SEVERAL_ISSUERS = SkipReason(codes.PATIENT_IDENTITY, _SHARED.format("issuer", "IssuerOfPatientID"))
_SEVERAL_INSTITUTIONS = SkipReason(
    codes.PATIENT_IDENTITY, _SHARED.format("institution", "InstitutionName")
)
SHARED_IDS = frozenset({_SEVERAL_ISSUERS, _SEVERAL_INSTITUTIONS})


def identify_patients(
    headers: Sequence[SliceHeader], names: Sequence[str]
) -> tuple[list[str], list[SkipReason]]:
    """Return the patient key of each slice, and a warning for each uncertain assignment.

    Args:
        names: patient of each slice according to the manifest, or "" if not given
    """
    by_id = group_by(headers, lambda header: header.patient)
    people = {}
    for key, group in by_id.items():
        is_placeholder = _is_shared_by_all_patients(key, by_id)
        people[key] = _assign_studies_to_patients(group, is_placeholder)
    keys = []
    reasons = []
    for header, name in zip(headers, names, strict=True):
        by_study, reason = people[header.patient]
        keys.append(f"1{name}" if name else by_study[header.study or header.series])
        if reason and not name:
            reasons.append(reason)
    return keys, reasons


def identify_patient_alone(header: SliceHeader, name: str = "") -> str:
    """Return the patient key of a slice from its own header, or its `name` in the manifest.

    A privacy ledger knows the patient by this key.
    """
    if name or not is_placeholder_id(header.patient):
        return f"1{name or header.patient}"
    return f"2{header.study or header.series}"


def is_placeholder_id(patient: str) -> bool:
    """Return whether a PatientID is empty or a placeholder such as ANONYMOUS."""
    return not patient or (bool(_PLACEHOLDER.fullmatch(patient)) and "0" not in patient)


def _is_shared_by_all_patients(patient: str, ids: Collection[str]) -> bool:
    """Return whether a PatientID is a placeholder or the only id in the data set."""
    # An id such as "patient0" is a pseudonym if "patient1" exists too.
    is_numbered = patient.endswith("0") and f"{patient[:-1]}1" in ids
    return len(ids) == 1 or (bool(_PLACEHOLDER.fullmatch(patient)) and not is_numbered)


def _assign_studies_to_patients(
    headers: Sequence[SliceHeader], is_for_everybody: bool
) -> tuple[dict[str, str], SkipReason | None]:
    """Map each study under one PatientID to a patient key, with a warning if uncertain.

    Keys made from a PatientID start with 1, and keys made from a study UID with 2, so they cannot
    collide.
    """
    patient = headers[0].patient
    studies = {header.study or header.series: header for header in headers}
    if (is_for_everybody and len(studies) > 1) or not patient:
        return {study: f"2{study}" for study in studies}, _ONE_ID if patient else _NO_ID
    has_issuers = all(header.issuer for header in studies.values())
    origins = [h.issuer if has_issuers else h.institution for h in studies.values()]
    origins = [*map(simplify_issuer, origins)]
    if not all(origins):
        origins = [""] * len(origins)
    # The same id and birth date at two institutions mean one person who visited both.
    origins = merge_linked_patient_keys(origins, [header.birth_date for header in studies.values()])
    whole = dict.fromkeys(studies, f"1{patient}")
    if len(set(origins)) == 1:
        return whole, _MANY if len(studies) >= MANY_STUDIES else None
    return whole, _SEVERAL_ISSUERS if has_issuers else _SEVERAL_INSTITUTIONS
