"""Test DP-SGD for the proxy model of ProxyFL."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from p2pftl.errors import ScenarioError
from p2pftl.learning.config import ModelSpec, Recipe
from p2pftl.learning.distillation.losses import PeerModel, train_with_distillation
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.privacy.accounting import compute_epsilon, compute_renyi_divergence
from p2pftl.learning.privacy.dp_sgd import drop_statistics
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import FedRep, FixBN, Head, Transfer
from p2pftl.params import Vector
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.strategies.knowledge.proxy import Proxy
from p2pftl.strategies.knowledge.proxy_dp_sgd import DPSGDPeerModel
from tests.learning.blobs import blobs
from tests.learning.classifiers import build_student
from tests.scenario.conftest import text

prepare_torch()
MODEL, NETWORK = build_model(ModelSpec(), 2, 1), build_model(ModelSpec(), 2, 2)
START, FIRST = MODEL.to_vector(), NETWORK.to_vector()
COHORT = blobs(24)
RECIPE = Recipe(lr=0.05, momentum=0.0, batch=24)


# ---------------------------------------------------------------------- what it spends


@pytest.mark.parametrize(
    ("share", "noise", "steps", "found"),
    [(0.05, 1.0, 200, 5.368), (0.1, 2.0, 100, 2.581), (0.01, 1.1, 1000, 1.712)],
)
def test_epsilon_is_what_other_accountants_find(
    share: float, noise: float, steps: int, found: float
) -> None:
    """The values of Opacus and dp-accounting."""
    assert compute_epsilon(share, noise, steps, 1e-5) == pytest.approx(found, abs=1e-3)


def test_one_step_spends_what_the_formula_says() -> None:
    cases = {
        (8, 0.05, 1): 0.6012690,
        (2, 0.05, 1): 4.286504e-3,
        (8, 0.01, 1.1): 5.840704e-4,
        (16, 0.1, 2): 4.529184e-2,
        (2, 1, 1): 1,
        (1.5, 1, 1): 0.75,
    }
    for (order, share, noise), found in cases.items():
        assert compute_renyi_divergence(order, share, noise) == pytest.approx(found, rel=1e-5)


def test_more_steps_and_larger_batches_spend_more_and_more_noise_less() -> None:
    least = compute_epsilon(0.1, 1.0, 100, 1e-3)
    assert least < compute_epsilon(0.1, 1.0, 200, 1e-3)
    assert least < compute_epsilon(0.2, 1.0, 100, 1e-3) < compute_epsilon(1.0, 1.0, 100, 1e-3)
    assert least > compute_epsilon(0.1, 2.0, 100, 1e-3) > compute_epsilon(0.1, 1000.0, 1, 1e-3) >= 0


def test_fractional_orders_are_what_little_noise_needs() -> None:
    """With s = 0.5 and every image in every step the best order is 1 + sqrt(2 s^2 ln(1/delta))."""
    epsilon = compute_epsilon(1.0, 0.5, 1, 1e-5)
    whole_orders = min(2 * k + math.log1p(-1 / k) - math.log(1e-5 * k) / (k - 1) for k in (2, 3, 4))
    analytic = 2 + 2 * math.sqrt(2 * math.log(1e5))  # Mironov 2017, for the Gaussian mechanism
    assert epsilon < whole_orders
    assert epsilon < analytic
    divergences = [compute_renyi_divergence(order, 0.05, 0.5) for order in (1.9, 2, 2.1)]
    assert divergences == sorted(divergences)


# ---------------------------------------------------------------------- its steps


def learnt(noise: float, clip: float, recipe: Recipe = RECIPE, seed: int = 1) -> Vector:
    """What a proxy becomes in local training with fixed statistics."""
    pupil = build_student(MODEL, NETWORK, START, COHORT, recipe, (seed, "ct-01", 0))
    mate = DPSGDPeerModel(pupil, FIRST, 0.5, noise, clip)
    train_with_distillation(pupil, mate, FixBN().plan(0, MODEL.layout), FixBN())
    return mate.peer_vector


@pytest.mark.parametrize("transfer", [FixBN(), Head(), FedRep()])
def test_without_noise_and_with_a_long_clip_steps_on_all_images_are_the_plain_ones(
    transfer: Transfer,
) -> None:
    pupil = build_student(MODEL, NETWORK, START, COHORT, replace(RECIPE, epochs=2), (1, "ct-01", 0))
    plan = transfer.plan(0, MODEL.layout)
    plan = replace(plan, phases=tuple(drop_statistics(phase, MODEL) for phase in plan.phases))
    plain = PeerModel(pupil, FIRST, (0.3, 0.3), keep_peer=False, ce_weights=(0.7, 0.7))
    private = train_with_distillation(pupil, plain, plan, transfer).vector
    proxy = plain.peer_vector
    noisy = DPSGDPeerModel(pupil, FIRST, 0.3, 0.0, 1e9)
    found = train_with_distillation(pupil, noisy, plan, transfer).vector
    assert np.allclose(noisy.peer_vector, proxy, atol=1e-3 * np.abs(proxy - FIRST).max())
    assert np.allclose(found, private, atol=1e-3 * np.abs(private - START).max())


def test_no_image_moves_the_proxy_further_than_the_clip_allows() -> None:
    step = np.linalg.norm((learnt(0.0, 1e-3) - FIRST).astype(np.float64))
    assert 0 < step <= 0.05 * 1e-3 * 1.01


def test_noise_has_the_promised_spread_also_where_a_batch_is_empty() -> None:
    """A clip so short that the images say nothing; a share so small that most batches have none."""
    layout = MODEL.layout
    trained = np.concatenate(
        [
            np.arange(*span)
            for span, kind in zip(layout.spans, layout.kinds, strict=True)
            if kind != "statistic"
        ]
    )
    moved = (learnt(1e6, 1e-6) - FIRST)[trained]
    assert moved.std() == pytest.approx(0.05 * 1.0 / 24, rel=0.02)
    alone = (learnt(1e6, 1e-6, replace(RECIPE, batch=1, steps=1)) - FIRST)[trained]
    assert alone.std() == pytest.approx(0.05 * 1.0, rel=0.02)
    still = np.delete(learnt(1.0, 1.0) - FIRST, trained)
    assert not still.any()


def test_the_same_seed_gives_the_same_noise_and_another_one_another() -> None:
    one, again, other = (learnt(1.0, 1.0, seed=seed) for seed in (1, 1, 2))
    assert one.tobytes() == again.tobytes()
    assert one.tobytes() != other.tobytes()


# ---------------------------------------------------------------------- in a scenario


def test_a_plan_tells_what_the_proxies_tell(tmp_path: Path) -> None:
    path = tmp_path / "noisy.yaml"
    path.write_text(text(transfer="fixbn", knowledge="{use: proxy, noise: 1.0}"))
    privacy = compile_plan(load_scenario(path)).facts()["privacy"]
    assert privacy["epsilon"] > 0
    assert privacy["twin"].startswith("ct-")
    assert not privacy["complete"]  # the proxy learns from the private model too
    path.write_text(text(transfer="fixbn", knowledge="proxy"))
    assert "privacy" not in compile_plan(load_scenario(path)).facts()


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"transfer": "full"}, "batch normalisation mixes"),
        ({"transfer": "{use: fixbn, after: 2}"}, "batch normalisation mixes"),
        ({"transfer": "fixbn", "training": "{loss: balanced}"}, "per class"),
        (
            {
                "model": "{backbone: squeezenet1_1}",
                "knowledge": "{use: proxy, noise: 1.0, backbone: compact}",
            },
            "private model",
        ),
    ],
)
def test_what_noise_does_not_cover_is_refused(
    changes: dict[str, str], says: str, tmp_path: Path
) -> None:
    path = tmp_path / "noisy.yaml"
    path.write_text(text(**{"knowledge": "{use: proxy, noise: 1.0}", **changes}))
    with pytest.raises(ScenarioError, match=says):
        load_scenario(path)


def test_noise_is_a_choice() -> None:
    assert Proxy().noise == 0
    assert Proxy().equivalent_samples(30, 30) == 60
    assert Proxy(noise=1.0).equivalent_samples(30, 30) == 80
