"""Synthetic CT: anatomy, acquisition physics, artefacts and a DICOM writer.

May import `data` and the packages below it.
"""
