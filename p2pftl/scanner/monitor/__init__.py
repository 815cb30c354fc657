"""Follow real scanners: receive and ingest DICOM files, judge phantoms, raise alarms.

May import `scanner.readers`, `scanner.qa`, `scanner.state` and the packages below `scanner`.
"""
