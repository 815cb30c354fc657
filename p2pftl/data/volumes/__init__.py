"""Read and write volumes and masks: NIfTI, MHA, NRRD, pictures, DICOM SEG and RTSTRUCT.

May import `data.dicom` and the shared modules of `data`.
"""
