"""Read CT slices from DICOM files: headers, series selection and Hounsfield units.

May import pydicom and the shared modules of `data`.
"""
