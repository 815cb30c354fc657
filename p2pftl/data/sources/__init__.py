"""File-based data sources: DICOM, image files, MedMNIST archives, boxes and volumes.

May import the rest of `data`.
"""
