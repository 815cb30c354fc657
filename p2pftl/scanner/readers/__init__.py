"""Read configuration and dose of a scanner from DICOM headers and dose reports.

May import pydicom, `data` and the root modules.
"""
