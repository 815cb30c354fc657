"""Read configuration and dose of a scanner from DICOM headers and dose reports.

The readers interpret the elements parsed by `data.dicom`. May import `scanner.header_text`, `data`
and `core`.
"""
