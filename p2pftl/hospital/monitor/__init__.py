"""Monitor real scanners: ingest DICOM files, check phantoms, raise alarms and write pages.

May import `hospital.readers`, `hospital.qa`, `reporting` and the packages below it.
"""
