"""Build the studies' nodule crops and boxes from LIDC-IDRI: `python -m studies.lidc OUT`."""
