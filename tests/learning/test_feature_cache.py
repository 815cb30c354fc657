"""Test that cached and recomputed features give the same bytes."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor

from p2pftl.core.errors import DataError
from p2pftl.core.params import Vector
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cohort import Cohort
from p2pftl.learning.cached_backbone import count_frozen_groups
from p2pftl.learning.config import ComputeSettings, FeatureCache, ModelSpec, TrainingConfig
from p2pftl.learning.feature_cache import AugmentedView, CachedFeatures
from p2pftl.learning.feature_store import ENTRY_BYTES
from p2pftl.learning.metrics import iterate_logits
from p2pftl.learning.networks.backbones import BACKBONES
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.training_loop import TrainingResult
from p2pftl.learning.transfer import Full, Head, Transfer
from tests.support.cases import keep_fast
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import build_classifier, fit_model, score_model
from tests.support.learning.unfreezing import GradualUnfreezing

prepare_torch()
COHORT = blobs(21)
TRAINING_CONFIG = TrainingConfig(lr=0.02, batch=8, epochs=2)
OFF = FeatureCache(cache=False)
START = build_model(ModelSpec(), 2, 1).to_vector()


@pytest.fixture(scope="module")
def models() -> dict[str, FlatModule]:
    return {name: build_model(ModelSpec(name), 2, 1) for name in BACKBONES}  # type: ignore[arg-type]


@pytest.fixture(scope="module")
def model(models: dict[str, FlatModule]) -> FlatModule:
    return models["compact"]


def study(
    model: FlatModule,
    features: CachedFeatures | None,
    *,
    training_config: TrainingConfig = TRAINING_CONFIG,
    policy: Transfer | None = None,
    round: int = 0,
    cohort: Cohort = COHORT,
    start: Vector | None = None,
    twin: str = "ct-01",
) -> TrainingResult:
    policy = policy or Head()
    lesson = policy.plan(round, model.layout)
    begin = START if start is None else start
    return fit_model(
        model,
        begin,
        cohort,
        training_config,
        lesson,
        policy,
        seed=7,
        twin=twin,
        round=round,
        features=features,
    )


def equal(one: Tensor, other: Tensor) -> bool:
    return torch.equal(one, other) and one.stride() == other.stride() and one.dtype == other.dtype


@pytest.mark.slow
@pytest.mark.parametrize("name", keep_fast(BACKBONES, "compact"))
def test_frozen_features_are_independent_of_batch_composition(
    models: dict[str, FlatModule], name: str
) -> None:
    model = models[name]
    images = torch.from_numpy(blobs(40).images())
    features = CachedFeatures(model, OFF)
    for depth in range(1, model.layout.depth):
        whole = features.wrap_frozen_layers(depth).compute_features(images)
        for n in (1, 5, 16, 40):
            rows = make_generator(depth, "rows", n).permutation(40)[:n]
            part = features.wrap_frozen_layers(depth).compute_features(images[rows])
            assert torch.equal(part, whole[torch.from_numpy(rows)])
            assert part.is_contiguous() or part.is_contiguous(memory_format=torch.channels_last)


@pytest.mark.parametrize("name", keep_fast(BACKBONES, "compact"))
def test_cached_features_equal_recomputed_features_at_every_depth(
    models: dict[str, FlatModule], name: str
) -> None:
    model, cohort = models[name], blobs(67)
    model.freeze()
    vector, features = model.to_vector(), CachedFeatures(models[name], FeatureCache())
    plain, rows = score_model(model, vector, cohort, 2), np.array([66, 3, 3, 20])
    for depth in range(1, model.layout.depth):
        fresh = score_model(model, vector, cohort, 2, depth=depth)
        assert fresh["loss"] == pytest.approx(plain["loss"], rel=1e-5)
        for _ in range(2):  # computed, then kept; and nothing wrote into them
            assert score_model(model, vector, cohort, 2, features=features, depth=depth) == fresh
        layers, images = features.wrap_frozen_layers(depth), torch.from_numpy(cohort.images(rows))
        assert equal(
            layers.read_features(AugmentedView(cohort), rows), layers.compute_features(images)
        )
        assert equal(layers.get_or_compute_features(images), layers.compute_features(images))
    assert features.stats.computed == 67 * (model.layout.depth - 1)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("policy", [Head(), GradualUnfreezing(every=1)], ids=str)
@pytest.mark.parametrize(
    "name", keep_fast(["compact", "squeezenet1_1_linear", "mobilenet_v3_small"], "compact")
)
def test_local_training_is_bit_identical_with_and_without_feature_cache(
    models: dict[str, FlatModule], name: str, policy: Transfer
) -> None:
    model, start = models[name], models[name].to_vector()
    stores = [
        None,
        CachedFeatures(model, OFF),
        CachedFeatures(model, FeatureCache(memory=0)),
        CachedFeatures(model, FeatureCache()),
    ]
    training_config = replace(TRAINING_CONFIG, epochs=1)
    for round in (0, 1):
        ends = [
            study(
                model,
                store,
                policy=policy,
                training_config=training_config,
                round=round,
                start=start,
            )
            for store in stores
        ]
        again = study(
            model,
            stores[-1],
            policy=policy,
            training_config=training_config,
            round=round,
            start=start,
        )
        assert len({end.vector.tobytes() for end in (*ends, again)}) == 1
        assert len({end.loss for end in (*ends, again)}) == 1
        start = ends[0].vector
    assert stores[-1] is not None
    assert stores[-1].stats.computed > 0


def test_feature_cache_is_unused_when_all_layers_are_trained(model: FlatModule) -> None:
    features = CachedFeatures(model, FeatureCache())
    study(model, features, policy=Full())
    assert features.stats.computed == 0


@pytest.mark.slow
def test_feature_cache_is_invalidated_only_by_changes_to_frozen_layers(
    model: FlatModule,
) -> None:
    features, start = CachedFeatures(model, FeatureCache()), START
    spans = dict(zip(model.layout.names, model.layout.spans, strict=True))
    for entry, misses in (
        ("stem.1.running_var", 2),
        ("head.bias", 2),
        ("block3.0.weight", 3),
        ("stem.1.running_mean", 4),
    ):
        study(model, features, start=start)
        start = start.copy()
        start[spans[entry][0]] += 1
        changed = study(model, features, start=start)
        assert changed.vector.tobytes() == study(model, None, start=start).vector.tobytes()
        assert features.stats.computed == 21 * misses


def test_twins_with_same_frozen_layers_share_cached_features(
    model: FlatModule,
) -> None:
    features, start = CachedFeatures(model, FeatureCache()), START
    for twin in ("ct-01", "ct-02", "ct-03"):
        vector = study(model, features, twin=twin, cohort=blobs(9), start=start).vector
        for depth in (4, 3):
            score_model(model, vector, blobs(30, seed=4), 2, features=features, depth=depth)
    assert features.stats.computed == 9 + 2 * 30


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("memory", [0, 0.1, 1000])
def test_head_scores_a_cohort_in_one_call_whatever_is_cached(model: FlatModule, memory) -> None:
    cohort = blobs(150)
    vector = model.to_vector()

    def list_logits(memory: float) -> list[torch.Tensor]:
        features = CachedFeatures(model, FeatureCache(memory=memory))
        return [*iterate_logits(features, vector, cohort, model.layout.depth - 1)]

    assert len(cohort.split_for_inference()) > 1
    (logits,) = list_logits(memory)
    assert logits.equal(*list_logits(0))


@pytest.mark.slow
def test_feature_cache_evicts_least_recently_used_at_memory_limit(
    model: FlatModule,
) -> None:
    row = 192 * 4 + ENTRY_BYTES
    features = CachedFeatures(model, FeatureCache(memory=60 * row / 1e6))
    for k, hit in ((0, 0), (1, 0), (2, 0), (0, 1), (3, 0), (0, 1), (1, 0)):
        before = features.stats.computed
        study(
            model,
            features,
            cohort=blobs(20, seed=k),
            training_config=replace(TRAINING_CONFIG, epochs=1),
        )
        assert features.stats.computed - before == (0 if hit else 20)
        assert features.stats.memory_bytes <= 60 * row
    ends = [study(model, store, cohort=blobs(70)).vector.tobytes() for store in (features, None)]
    assert ends[0] == ends[1]
    assert features.stats.memory_bytes == 60 * row


def run_on_disk(
    folder: Path, cohort: Cohort = COHORT, seed: int = 1, **more: object
) -> tuple[bytes, int, int]:
    """Return the result of a new process, and how many images it computed and loaded."""
    model = build_model(ModelSpec(), 2, seed)
    features = CachedFeatures(model, FeatureCache(), folder)
    result = study(model, features, cohort=cohort, start=model.to_vector(), **more)  # type: ignore[arg-type]
    return result.vector.tobytes(), features.stats.computed, features.stats.loaded


def test_disk_feature_cache_is_reused_across_runs_and_readable_only_by_owner(
    model: FlatModule, tmp_path: Path
) -> None:
    expected = study(model, None).vector.tobytes()
    assert run_on_disk(tmp_path / "features") == (expected, 21, 0)
    assert run_on_disk(tmp_path / "features") == (expected, 0, 21)
    assert not any(path.stat().st_mode & 0o077 for path in tmp_path.rglob("*"))
    new = blobs(5, seed=9)
    grown = Cohort(np.concatenate((new.pixels, COHORT.pixels[:7])), COHORT.labels[:12], new.unit)
    assert run_on_disk(tmp_path / "features", grown)[1:] == (5, 7)
    assert run_on_disk(tmp_path / "features", seed=2)[1:] == (21, 0)


@pytest.mark.parametrize("damage", ["cut", "flip"])
def test_corrupt_feature_cache_file_is_recomputed(tmp_path: Path, damage: str) -> None:
    first = run_on_disk(tmp_path)
    (file,) = tmp_path.glob("*/*.safetensors")
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 64
    file.write_bytes(content[:40] if damage == "cut" else content)
    assert run_on_disk(tmp_path) == first
    assert run_on_disk(tmp_path)[1:] == (0, 21)


def test_features_of_fine_tuned_backbone_are_not_cached_on_disk(tmp_path: Path) -> None:
    model = build_model(ModelSpec(), 2, 1)
    study(model, CachedFeatures(model, FeatureCache(), tmp_path), start=2 * START)
    assert not list(tmp_path.iterdir())


def test_unwritable_feature_cache_folder_raises_data_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(DataError, match="E307"):
        run_on_disk(tmp_path / "file" / "features")


def test_randomly_augmented_images_bypass_feature_cache(model: FlatModule) -> None:
    features, training_config = (
        CachedFeatures(model, FeatureCache()),
        replace(TRAINING_CONFIG, shift=2, flip=True),
    )
    moved = study(model, features, training_config=training_config)
    assert (
        moved.vector.tobytes()
        == study(model, None, training_config=training_config).vector.tobytes()
    )
    assert (features.stats.computed, features.stats.memory_bytes) == (0, 0)


def test_fixed_augmented_views_are_cached_without_changing_training(model: FlatModule) -> None:
    features, training_config = (
        CachedFeatures(model, FeatureCache()),
        replace(TRAINING_CONFIG, shift=2, flip=True, views=3, epochs=2),
    )
    for round in range(4):
        kept = study(model, features, training_config=training_config, round=round)
        assert (
            kept.vector.tobytes()
            == study(model, None, training_config=training_config, round=round).vector.tobytes()
        )
    assert 2 * 21 < features.stats.computed <= 3 * 21
    assert (
        kept.vector.tobytes()
        != study(
            model, None, training_config=replace(training_config, views=2), round=round
        ).vector.tobytes()
    )


def test_feature_cache_stores_bfloat16_features_without_conversion() -> None:
    model = build_model(ModelSpec(), 2, 1, ComputeSettings(precision="bf16", device="cpu"))
    features, start = CachedFeatures(model, FeatureCache()), model.to_vector()
    ends = [
        study(model, store, start=start).vector.tobytes() for store in (None, features, features)
    ]
    assert len(set(ends)) == 1
    assert features.stats.memory_bytes == 21 * (192 * 2 + ENTRY_BYTES)


def test_frozen_depth_is_index_of_first_trainable_layer_group(model: FlatModule) -> None:
    layout = model.layout
    assert count_frozen_groups(layout, layout.names) == 0
    assert count_frozen_groups(layout, ("block2.1.running_mean", "head.bias")) == 2
    assert count_frozen_groups(layout, layout.names_in_groups(layout.depth - 1)) == layout.depth - 1
    assert count_frozen_groups(layout, ()) == layout.depth - 1


def test_probe_image_features_are_recomputed_only_when_backbone_changes() -> None:
    model = build_model(ModelSpec(), 2, 1)
    features = CachedFeatures(model, FeatureCache())
    task = build_classifier("ct-01", model, START, {}, TRAINING_CONFIG, Head(), 1, 2, features)
    images, passes = torch.from_numpy(COHORT.images())[:3], []
    first = next(part for part in model.module.modules() if isinstance(part, torch.nn.Conv2d))
    first.register_forward_hook(lambda *_: passes.append(1))
    other_head, other_body = START.copy(), START.copy()
    other_head[-1] += 1
    other_body[0] += 1
    for vector, expected in ((START, 1), (other_head, 0), (other_body, 1)):
        passes.clear()
        (outputs,) = task.compute_outputs(vector, images)
        assert len(passes) == expected
        assert torch.equal(outputs, model(images))
