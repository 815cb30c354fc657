"""Monitor real scanners: receive and ingest DICOM files, check phantoms and raise alarms.

May import `scanner.readers`, `scanner.qa`, `scanner.state` and the packages below `scanner`.
"""
