"""Read and write CT volumes and segmentation masks: NIfTI, DICOM SEG and RTSTRUCT.

May import `data.dicom` and the shared modules of `data`.
"""
