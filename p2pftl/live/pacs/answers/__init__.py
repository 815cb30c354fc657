"""Answers for complete series, as DICOM SR or SEG, and their way to the PACS.

May import what `pacs` may.
"""
