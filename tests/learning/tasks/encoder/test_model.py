"""Test the encoder with a head and with a decoder."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from p2pftl.learning.tasks.encoder.config import EncoderSpec
from p2pftl.learning.tasks.encoder.model import (
    UniversalModel,
    encoder_size,
    get_encoder_layout,
    replace_encoder,
)
from p2pftl.learning.torch_setup import prepare_torch

prepare_torch()
SPEC = EncoderSpec(width=8)
DECODER, HEAD = UniversalModel(SPEC, 0, 1), UniversalModel(SPEC, 3, 1)


def test_the_encoder_lies_first_and_alike_whatever_its_end_is() -> None:
    assert (
        DECODER.encoder_length == HEAD.encoder_length == encoder_size(get_encoder_layout(SPEC, 9))
    )
    names = [name for name in HEAD.layout.names if not name.startswith("head.")]
    assert names == [name for name in DECODER.layout.names if not name.startswith("decoder.")]
    assert (
        DECODER.to_vector()[: DECODER.encoder_length].tobytes()
        == HEAD.to_vector()[: HEAD.encoder_length].tobytes()
    )
    assert get_encoder_layout(SPEC, 3).digest == HEAD.layout.digest


def test_an_encoder_moves_from_a_decoder_to_a_head() -> None:
    moved = replace_encoder(HEAD.to_vector(), 2 * DECODER.to_vector()[: DECODER.encoder_length])
    assert np.array_equal(moved[: HEAD.encoder_length], 2 * HEAD.to_vector()[: HEAD.encoder_length])
    assert np.array_equal(moved[HEAD.encoder_length :], HEAD.to_vector()[HEAD.encoder_length :])


@pytest.mark.parametrize("size", [32, 64, 72])
def test_an_image_comes_out_as_large_as_it_went_in(size: int) -> None:
    images = torch.rand(2, 1, size, size, generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        assert DECODER(images).shape == images.shape
        assert DECODER.features(images).shape == (2, 32, size // 8, size // 8)
        assert HEAD(images).shape == (2, 3)


def test_hidden_pixels_change_nothing() -> None:
    images = torch.rand(1, 1, 32, 32, generator=torch.Generator().manual_seed(1))
    mask = torch.zeros(1, 1, 32, 32)
    mask[..., 8:24, :8] = 1
    with torch.no_grad():
        found = DECODER.restore_images(images, mask)
        assert torch.equal(found, DECODER.restore_images(torch.where(mask == 1, 0.3, images), mask))
        assert not torch.equal(found, DECODER.restore_images(images, torch.zeros_like(mask)))


def test_a_shift_in_brightness_is_not_lost_on_the_way() -> None:
    flat = torch.full((2, 1, 32, 32), 0.4)
    flat[1] += 0.1
    with torch.no_grad():
        dark, bright = HEAD.features(flat)
    assert float((dark - bright).abs().max()) > 0.02
