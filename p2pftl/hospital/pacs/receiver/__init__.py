"""The DICOM storage server (C-STORE) through which the intake receives studies.

May import `hospital.connections`, `data` and `core`.
"""
