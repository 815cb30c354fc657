"""Assign DICOM slices to patients, also where PatientID is missing, shared or reused."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Sequence

from p2pftl.core import codes
from p2pftl.data.dicom.issuers import simplify_issuer
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.findings import Reason
from p2pftl.data.patients import merge_keys

MANY_STUDIES = 20  # under one id; more than follow-up of one patient usually brings
# what de-identification writes for everybody; with a number or other letters it is a pseudonym
_PLACEHOLDER = re.compile(
    r"(anon(ym(e|ous|i[sz]ed?|isiert)?)?|unknown|none|null|n/?a|no ?id|removed|de-?identified"
    r"|patient|id|[0x\W_])+",
    re.IGNORECASE,
)
_NAME_THEM = "a column patient in the table overrides this"
_NO_ID = Reason(codes.PATIENT_IDENTITY, "have no PatientID: each study counts as one patient")
_ONE_ID = Reason(
    codes.PATIENT_IDENTITY,
    f"have one PatientID for everybody: each study counts as one patient; {_NAME_THEM}",
)
_MANY = Reason(
    codes.PATIENT_IDENTITY,
    f"are of a patient with {MANY_STUDIES} studies or more: is the PatientID shared?",
)
SHARED_ID = Reason(
    codes.PATIENT_IDENTITY,
    f"have a PatientID that another institution uses too: counted as other people; {_NAME_THEM}",
)


def identify_patients(
    headers: Sequence[SliceHeader], names: Sequence[str], *, independent: bool = False
) -> tuple[list[str], list[Reason]]:
    """Return a key of the patient of each slice, and what was guessed, once for each slice.

    Args:
        names: patient of each slice as the user's table names it, "" if it does not
        independent: whether to decide that an id is a placeholder without regard to the other ids
    """
    by_id: dict[str, list[SliceHeader]] = defaultdict(list)
    for header in headers:
        by_id[header.patient].append(header)
    people = {}
    for key, group in by_id.items():
        is_placeholder = names_nobody(key) if independent else _is_for_everybody(key, by_id)
        people[key] = _tell_people_apart(group, is_placeholder)
    keys = []
    reasons = []
    for header, name in zip(headers, names, strict=True):
        by_study, reason = people[header.patient]
        keys.append(f"1{name}" if name else by_study[header.study or header.series])
        reasons += [reason] if reason and not name else []
    return keys, reasons


def drop_institution(key: str) -> str:
    """Return a key of `identify_patients` without what it gains if its id turns up elsewhere."""
    return key.partition("\0")[0]


def names_nobody(patient: str) -> bool:
    """Return whether a PatientID, seen alone, is empty or a placeholder such as ANONYMOUS."""
    return not patient or (bool(_PLACEHOLDER.fullmatch(patient)) and "0" not in patient)


def _is_for_everybody(patient: str, ids: Collection[str]) -> bool:
    """Return whether a PatientID is the only one of `ids`, or a placeholder."""
    is_numbered = patient.endswith("0") and f"{patient[:-1]}1" in ids  # pseudonyms from 0
    return len(ids) == 1 or (bool(_PLACEHOLDER.fullmatch(patient)) and not is_numbered)


def _tell_people_apart(
    headers: Sequence[SliceHeader], is_for_everybody: bool
) -> tuple[dict[str, str], Reason | None]:
    """Return study -> key of its patient, for slices with one PatientID; and what was guessed.

    The first digit of a key keeps patients and studies apart.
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
    # the same id and birthday at two institutions are one person who went to both
    origins = merge_keys(origins, [header.birth_date for header in studies.values()])
    if len(set(origins)) > 1:
        return {s: f"1{patient}\0{o}" for s, o in zip(studies, origins, strict=True)}, SHARED_ID
    return dict.fromkeys(studies, f"1{patient}"), _MANY if len(studies) >= MANY_STUDIES else None
