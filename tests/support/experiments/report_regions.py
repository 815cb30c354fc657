"""Read the image regions of a structured report."""

from collections.abc import Sequence

import highdicom
import numpy as np
from pydicom.dataset import Dataset
from pydicom.sr.codedict import codes


def read_regions(report: Dataset, series: Sequence[Dataset]) -> np.ndarray:
    """Return centre and diameter of each region of an SR as highdicom reads them, lowest first."""
    images, found = {data.SOPInstanceUID: data for data in series}, []
    content = highdicom.sr.ComprehensiveSR.from_dataset(report).content
    for group in content.get_planar_roi_measurement_groups():
        image = images[group.roi.ContentSequence[0].referenced_sop_instance_uid]
        corners = highdicom.spatial.ImageToReferenceTransformer.for_image(image)(group.roi.value)
        (diameter,) = group.get_measurements(codes.SCT.Diameter)
        found.append((*corners[:4].mean(0), diameter.value))
    return np.array(sorted(found, key=lambda one: one[2]))
