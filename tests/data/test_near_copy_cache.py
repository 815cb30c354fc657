"""A large data set is searched for near copies only once."""

from pathlib import Path

import numpy as np
import pytest

from p2pftl.data.sources import copy_groups
from p2pftl.data.sources.npz import Npz
from p2pftl.data.sources.whole_study import list_whole_study


@pytest.mark.slow
def test_near_duplicate_search_is_cached_until_images_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count = copy_groups.MIN_CACHED_IMAGES
    pixels = np.random.default_rng(0).integers(0, 200, (count, 32, 32), np.uint8)
    source = Npz(str(tmp_path / "data.npz"), 32, cache_folder=str(tmp_path / "cache"))
    for copies in (0, 2):
        pixels[:copies] = pixels[10 : 10 + copies] + 20
        np.savez(source.path, train_images=pixels, train_labels=np.arange(count) % 2)
        first = list_whole_study(source, {}, 0)
        assert len({sample.patient for sample in first.samples}) == count - copies
        with monkeypatch.context() as patch:
            patch.delattr(copy_groups, "find_near_copies")
            assert list_whole_study(source, {}, 0) == first
