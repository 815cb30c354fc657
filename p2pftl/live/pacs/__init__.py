"""A site's DICOM side: studies in, de-identification, late labels, answers out.

May import `inference` and the packages below it. Models compute with torch only in the process
that `run_with_torch` reaches.
"""
