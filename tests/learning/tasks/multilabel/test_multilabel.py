"""Test that multi-label loss and metrics ignore unknown labels."""

from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torchmetrics.functional.classification import binary_auroc, binary_average_precision

from p2pftl.learning.config import ModelSpec
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.tasks.interfaces import DataShape
from p2pftl.learning.tasks.multilabel.metrics import compute_label_metrics
from p2pftl.learning.tasks.multilabel.policy import Multilabel

NAMES = ("tied", "alike", "unknown", "partly")


def test_multilabel_auroc_and_average_precision_match_torchmetrics() -> None:
    generator = np.random.default_rng(1)
    logits = generator.normal(size=(60, 4)).astype(np.float32)
    logits[:, 0] = logits[:, 0].round()
    targets = generator.integers(0, 2, (60, 4)).astype(np.float64)
    targets[:, 1], targets[:, 2], targets[:40, 3] = 1, np.nan, np.nan
    found = compute_label_metrics(logits, targets, NAMES)
    for key, reference in (
        ("auroc", binary_auroc),
        ("average_precision", binary_average_precision),
    ):
        values = found[f"{key}_by_label"]
        assert (values["alike"], values["unknown"]) == (None, None)
        for column in (0, 3):
            known = np.isfinite(targets[:, column])
            scores = torch.from_numpy(logits[known, column]).double().sigmoid()
            labels = torch.from_numpy(targets[known, column]).long()
            expected = float(reference(scores, labels))
            assert values[NAMES[column]] == pytest.approx(expected, abs=1e-5)
        assert found[key] == pytest.approx((values["tied"] + values["partly"]) / 2)


def test_multilabel_f1_thresholds_probabilities_at_one_half() -> None:
    logits, targets = np.array([[1.0], [2.0], [-1.0], [-3.0]]), np.array([[1.0], [0], [1], [0]])
    assert compute_label_metrics(logits, targets, ["a"])["f1"] == 0.5


def test_multilabel_loss_ignores_missing_labels() -> None:
    outputs = torch.tensor([[1.0, -2.0], [0.5, 3.0]], requires_grad=True)
    targets = torch.tensor([[1.0, torch.nan], [0.0, torch.nan]], dtype=torch.float64)
    loss = Multilabel().compute_loss(outputs, targets)
    expected = torch.nn.functional.binary_cross_entropy_with_logits(
        outputs[:, 0].detach(), targets[:, 0].float()
    )
    assert float(loss.detach()) == pytest.approx(float(expected))
    loss.backward()  # type: ignore[no-untyped-call]
    assert outputs.grad is not None
    assert not outputs.grad[:, 1].any()
    assert outputs.grad[:, 0].all()
    nothing = Multilabel().compute_loss(outputs, torch.full((2, 2), torch.nan))
    assert float(nothing.detach()) == 0


def test_multilabel_network_initialises_backbone_from_classifier_weights(tmp_path: Path) -> None:
    classifier = build_model(ModelSpec(), 2, 1)
    state = {name: part.contiguous() for name, part in classifier.module.state_dict().items()}
    save_file(state, tmp_path / "first.safetensors")
    spec = ModelSpec(weights=str(tmp_path / "first.safetensors"))
    network = Multilabel().build_inference_network(DataShape(NAMES, 32, spec), 2)
    found, source = (item.layout.unflatten(item.to_vector()) for item in (network, classifier))
    assert found["head.weight"].shape == (4, 192)
    assert all(np.array_equal(found[name], source[name]) for name in found if "head" not in name)
