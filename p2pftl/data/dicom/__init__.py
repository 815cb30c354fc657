"""Read CT slices from DICOM files: headers, series selection and Hounsfield units.

The only reader of DICOM headers and pixels, for training, prediction and the scanner twin.
May import pydicom and the shared modules of `data`.
"""
