"""Data sources for files: DICOM, pictures, MedMNIST archives, boxes and volumes.

May import the rest of `data`.
"""
