"""Read configuration and dose of a scanner from DICOM headers and dose reports.

They interpret what `data.dicom` has read. May import `data` and `core`.
"""
