"""Encode predictions as DICOM structured reports (SR) or segmentations (SEG), and send them.

May import the same packages as `pacs`.
"""
