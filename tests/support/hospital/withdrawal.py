"""Withdraw patients from a site."""

from p2pftl.hospital.pacs.intake.withdrawal import WithdrawalCounts, withdraw_patient
from p2pftl.hospital.pacs.store import StudyStore
from tests.support.hospital.pacs_studies import PATIENT


def withdraw(store: StudyStore, patient: str = PATIENT, issuer: str = "") -> WithdrawalCounts:
    return withdraw_patient(store, store.pseudonymize_patient(patient, issuer))
