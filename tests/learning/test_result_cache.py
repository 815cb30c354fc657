"""Test the cache that lets identical models be tested once."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from time import sleep

import numpy as np
import pytest

from p2pftl.learning import result_cache
from p2pftl.learning.result_cache import ResultCache

MODEL = np.ones(4, np.float32)
COMMON = object()
PERMUTED = object()


def make_cache(folder: Path | None = None) -> ResultCache:
    cache = ResultCache(folder)
    cache.add_test_set("common", COMMON)
    cache.add_test_set("permuted", PERMUTED)
    return cache


def test_result_is_reused_only_for_the_same_model_test_set_and_kind() -> None:
    cache = make_cache()
    own = object()
    assert cache.test_once("scores", MODEL, COMMON, lambda: 1) == 1
    assert cache.test_once("scores", MODEL.copy(), COMMON, lambda: 2) == 1
    assert cache.test_once("scores", np.nextafter(MODEL, 2), COMMON, lambda: 3) == 3
    assert cache.test_once("scores", MODEL, PERMUTED, lambda: 4) == 4
    assert cache.test_once("boxes", MODEL, COMMON, lambda: 5) == 5
    assert cache.test_once("scores", MODEL, own, lambda: 6) == 6
    assert cache.test_once("scores", MODEL, own, lambda: 7) == 7


def test_caches_with_one_folder_wait_for_the_first_result(tmp_path: Path) -> None:
    def score(number: int) -> int:
        def compute() -> int:
            sleep(0.05)
            return number

        return make_cache(tmp_path).test_once("scores", MODEL, COMMON, compute)

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(score, range(4)))) == 1


def test_damaged_or_unreachable_result_is_computed_again(tmp_path: Path) -> None:
    make_cache(tmp_path).test_once("scores", MODEL, COMMON, lambda: 1)
    (file,) = tmp_path.iterdir()
    file.write_bytes(file.read_bytes()[:-1] + b"\x07")
    assert make_cache(tmp_path).test_once("scores", MODEL, COMMON, lambda: 2) == 2
    assert make_cache(tmp_path / "absent").test_once("scores", MODEL, COMMON, lambda: 3) == 3


def test_full_cache_deletes_its_oldest_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(result_cache, "MAX_BYTES", 3 * result_cache.FILE_BYTES)
    cache = ResultCache(tmp_path)
    for number in range(5):
        cache.put(number, number)
    assert [cache.get(number) for number in range(5)] == [None, None, 2, 3, 4]
    assert len([*tmp_path.iterdir()]) == 3
