"""Attack class statistics as an organiser who chooses the weights, and the projection too.

The network passes on the pixels, a constant, and ramps over the mean brightness. The second
difference of neighbouring ramps is a peak, so their products with the pixels hold the sum of the
images of one brightness: often a single image.
"""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image
from safetensors.numpy import save_file

from p2pftl.gossip_lda.private.statistics import unpack_noisy_statistics
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.lda.class_statistics import unpack_statistics
from p2pftl.learning.lda.projection import MAX_AXES, Projection
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import build_plan_from_federation
from tests.support.runs import write_scenario

pytest.importorskip("timm")

SIDE, RAMPS = 16, 63
PIXELS = SIDE * SIDE
WIDTH = PIXELS + 1 + RAMPS
SHOWN = np.arange(PIXELS).reshape(SIDE, SIDE)[::2, ::2].ravel()  # as many as a projection can pass


def write_network(folder: Path) -> dict[str, Any]:
    weight = np.vstack([np.eye(PIXELS), np.zeros(PIXELS), np.full((RAMPS, PIXELS), 1 / PIXELS)])
    tensors = {
        "patch_embed.proj.weight": weight.reshape(WIDTH, 1, SIDE, SIDE),
        "patch_embed.proj.bias": np.r_[np.zeros(PIXELS), 1, -np.linspace(0.2, 0.8, RAMPS)],
        "cls_token": np.zeros((1, 1, WIDTH)),
    }
    weights, config = folder / "model.safetensors", folder / "config.json"
    save_file({name: values.astype(np.float32) for name, values in tensors.items()}, weights)
    arguments = {
        "img_size": SIDE, "patch_size": SIDE, "embed_dim": WIDTH, "depth": 0, "pos_embed": "none",
        "global_pool": "max", "pool_include_prefix": True, "final_norm": False,
    }  # fmt: skip
    preset = {"input_size": [1, SIDE, SIDE], "mean": [0], "std": [1]}
    settings = {"architecture": "vit_tiny_patch16_224", "model_args": arguments}
    config.write_text(json.dumps(settings | {"pretrained_cfg": preset}))
    files = {"weights": str(weights), "config_file": str(config)}
    return {"use": "local/copier", "embedding": "last", **files}


def write_projection(folder: Path, gain: float) -> str:
    """Pass on every fourth pixel, the constant, and the ramps times `gain`."""
    matrix = np.eye(WIDTH)[:, [*SHOWN, *range(PIXELS, WIDTH)]]
    matrix[:, -RAMPS:] *= gain
    (file := folder / "axes.safetensors").write_bytes(
        Projection(np.zeros(WIDTH), matrix).to_bytes()
    )
    return str(file)


def build_victim(folder: Path, **changes: Any) -> tuple[Any, np.ndarray]:
    """Plan a run, and return the task of a twin and the `SHOWN` pixels of its images."""
    generator = np.random.default_rng(0)
    for number in range(80):
        (file := folder / "images" / "ab"[number % 2] / f"{number}.png").parent.mkdir(
            parents=True, exist_ok=True
        )
        pixels = generator.integers(70, 186) + generator.integers(-60, 61, (SIDE, SIDE))
        Image.fromarray(pixels.astype(np.uint8)).save(file)
    scenario = {
        "name": "copier", "seed": 1, "rounds": 1, "method": "gossip_lda",
        "topology": {"use": "complete", "twins": 2}, "model": write_network(folder),
        "data": {"use": "images", "path": str(folder / "images"), "size": SIDE},
    }  # fmt: skip
    federation = build_federation(load_scenario(write_scenario(folder / "in", scenario, **changes)))
    plan = build_plan_from_federation(federation.prepare_data(lambda done, total: None))
    factory = plan.make_participant_factory(None)
    cohorts = factory.read_cohorts("ct-02")
    images = cohorts["train"].pixels.reshape(-1, PIXELS)[:, SHOWN]
    return factory.build_task("ct-02", cohorts), images


def release(task: Any, noise_share: float) -> np.ndarray:
    rows = np.ones(task.samples, np.bool_)
    return task.get_estimator(CurrentData()).compute_batch(rows, 0, noise_share)


def measure_errors(products: np.ndarray, images: np.ndarray) -> np.ndarray:
    """Return each image's mean distance in grey levels to the nearest that the attack rebuilds.

    Args:
        products: of the `SHOWN` pixels, the constant and the ramps
    """
    peaks = np.diff(products[-RAMPS:, :-RAMPS], 2, axis=0)
    peaks = peaks[peaks[:, -1] > 0]
    rebuilt = 255 * peaks[:, :-1] / peaks[:, -1:]
    return np.abs(images[:, None] - rebuilt).mean(2).min(1)


@pytest.mark.slow
def test_malicious_weights_reconstruct_images_from_noise_free_statistics(tmp_path: Path) -> None:
    task, images = build_victim(tmp_path)
    used = [*SHOWN, *range(PIXELS, WIDTH)]
    products = unpack_statistics(release(task, 1.0), 2)[1][np.ix_(used, used)]
    assert np.mean(measure_errors(products, images) < 3) > 0.3


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("gain", [1, 4, 30])
def test_dp_statistics_prevent_image_reconstruction_by_malicious_weights(
    gain: float, tmp_path: Path
) -> None:
    privacy = {"epsilon": 3, "public": write_projection(tmp_path, gain)}
    task, images = build_victim(tmp_path, privacy=privacy)
    without_noise, sent = (
        measure_errors(unpack_noisy_statistics(release(task, share), 2, MAX_AXES)[1], images)
        for share in (0.0, 1.0)
    )
    assert np.mean(without_noise < 3) > 0.3  # so only the noise stops the attack
    guess = np.abs(images - images.mean(1, keepdims=True)).mean(1)  # an even grey
    assert (sent > guess).all()
