"""Rendering a nodule does not depend on what earlier code left in memory."""

import ctypes
from dataclasses import replace

import numpy as np
import pytest

from p2pftl.scanner.synthetic.anatomy.lesions import LungSlice
from p2pftl.scanner.synthetic.anatomy.patient import SyntheticPatient
from p2pftl.scanner.synthetic.anatomy.shapes import pixel_centres

SIGNALLING_NAN = 0x7FA00000
STACK_WORDS = 16384


class StackBlock(ctypes.Structure):
    _fields_ = (("words", ctypes.c_uint32 * STACK_WORDS),)


def fill_stack(word):
    """Leave `word` all over the unused C stack, by passing a large structure by value."""
    block = StackBlock()
    block.words[:] = [word] * STACK_WORDS
    ctypes.CFUNCTYPE(None, StackBlock)(lambda block: None)(block)


@pytest.mark.slow
def test_nodule_with_nans_left_on_the_stack_gives_same_image_and_no_floating_point_error():
    """Only OpenBLAS on a processor with AVX-512 is known to read such values."""
    line = pixel_centres(256, 128.0)
    x, y = np.meshgrid(line, line)
    hu = np.full_like(x, -850)
    zeros = np.zeros_like(x)
    lung = LungSlice(x, y, z=0.0, pixel=0.5, parenchyma=hu, hu=hu, bronchi=zeros, grain=zeros)
    drawn = SyntheticPatient(11, "nodule").lesions[0]
    # The size of the nodule decides which part of the stack is read.
    for diameter in range(4, 50):
        nodule = replace(drawn, centre=(0.0, 0.0, 0.0), diameter=diameter)
        fill_stack(0)
        expected, _ = nodule.add_to_slice(lung)
        with np.errstate(invalid="raise"):
            fill_stack(SIGNALLING_NAN)
            image, _ = nodule.add_to_slice(lung)
        assert image.max() > -850
        assert np.array_equal(image, expected)
