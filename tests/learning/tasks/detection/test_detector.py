"""Test the detector's defaults, backbones, crops and losses."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.numpy import save_file
from torchvision.models.detection.image_list import ImageList

from p2pftl.core.errors import P2pftlError
from p2pftl.data.boxes import BoxCohort
from p2pftl.learning.config import CustomModelSpec, ModelSpec, PretrainedSpec, TrainingConfig
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.flat_module import CPU_FP32, FlatModule
from p2pftl.learning.networks.pretrained.hub import pin_model
from p2pftl.learning.tasks.detection.crops import sample_crops
from p2pftl.learning.tasks.detection.policy import Detection
from p2pftl.learning.tasks.interfaces import DataShape, TwinSetup
from p2pftl.learning.transfer import Full
from tests.support.hub import save_timm_model
from tests.support.learning.squares import squares

TASK = Detection(anchors=(12, 20), aspect_ratios=(1,), stride=4, crop=64, channels=16, hidden=32)
CLASSES = ("nothing", "bright", "dark")
IMAGES = torch.from_numpy(squares(2).images())
COMPACT = ModelSpec()


def build(model: ModelSpec = COMPACT, task: Detection = TASK, seed: int = 0) -> FlatModule:
    return task.build_inference_network(DataShape(CLASSES, 64, model), seed)


def pin_folder(folder: Path) -> ModelSpec:
    weights, config = str(folder / "model.safetensors"), str(folder / "config.json")
    return pin_model(PretrainedSpec("local/tiny", weights, config_file=config))


@pytest.mark.parametrize(
    ("sides", "expected"),
    [
        ([(6, 6), (24, 24)], ((6, 12, 24), (1,), 4, 64)),
        ([(40, 40), (100, 225)], ((40, 77, 150), (1, 2), 16, 256)),
    ],
)
def test_detector_derives_anchors_stride_and_crop_from_box_sizes(
    sides: list, expected: tuple
) -> None:
    boxes = np.array([(0, 0, *side) for side in sides * 20], np.float32)
    examples = replace(squares(1), boxes=(boxes,), kinds=(np.ones(len(boxes), np.int64),))
    task = Detection().fit_to_data(256, lambda: examples)
    assert (task.anchors, task.aspect_ratios, task.stride, task.crop) == expected
    assert task.fit_to_data(256, pytest.fail) == task


@pytest.mark.parametrize(("size", "stride"), [(128, 16), (96, 8), (64, 8)])
def test_detector_of_large_boxes_keeps_eight_anchor_positions_per_side(
    size: int, stride: int
) -> None:
    assert Detection(anchors=(48, 60)).fit_to_data(size, pytest.fail).stride == stride


def test_detection_rejects_dataset_without_boxes() -> None:
    with pytest.raises(P2pftlError, match="E304"):
        Detection().fit_to_data(64, lambda: squares(4).select([3]))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "model",
    [
        ModelSpec("squeezenet1_1"),
        ModelSpec("mobilenet_v3_small"),
        CustomModelSpec("torchvision.models:regnet_x_400mf"),
    ],
    ids=lambda model: model.backbone,
)
def test_detector_backbone_has_no_unused_parameters(model: ModelSpec) -> None:
    network = build(model)
    assert [level.shape[-1] for level in network.module.body(IMAGES)] == [16, 8]
    network.set_trainable(network.layout.names)
    batch = sample_crops(squares(2), np.arange(2), 64, False, np.random.default_rng(0))
    features = network.module.compute_features(batch.inputs)
    loss = network.module.compute_losses(features, batch.targets, 64).sum()
    gradients = torch.autograd.grad(loss, [*network.parameters.values()])  # raises for unused ones
    assert all(gradient.isfinite().all() for gradient in gradients)


@pytest.mark.slow
def test_detector_backbone_matches_timm_feature_maps_and_rejects_vit(tmp_path: Path) -> None:
    theirs = save_timm_model(tmp_path / "cnn").eval()
    body = build(pin_folder(tmp_path / "cnn")).module.body
    expected = theirs.forward_intermediates(body.normalise(IMAGES), [1, 2], intermediates_only=True)
    torch.testing.assert_close(body(IMAGES), expected, atol=1e-4, rtol=1e-4)
    save_timm_model(tmp_path / "vit", "test_vit")
    with pytest.raises(P2pftlError, match="E128"):
        build(pin_folder(tmp_path / "vit"))


def test_detector_initialises_from_classifier_or_detector_weights(tmp_path: Path) -> None:
    classifier, file = build_model(COMPACT, 2, 5), str(tmp_path / "start.safetensors")
    save_file(classifier.layout.unflatten(classifier.to_vector()), file)
    first = build(ModelSpec(weights=file))
    assert first.module.body.backbone.block2[0].weight.equal(classifier.module.block2[0].weight)
    save_file(first.layout.unflatten(first.to_vector()), file)
    assert build(ModelSpec(weights=file, head=True), seed=1).flat.equal(first.flat)
    with pytest.raises(P2pftlError, match="E127"):
        build(ModelSpec("squeezenet1_1", file))


@torch.no_grad()
def test_detector_without_cascade_predicts_same_boxes_as_torchvision() -> None:
    network = build(task=replace(TASK, stages=1, objectness=False)).to_module()
    network.proposals.head.cls_logits.weight.mul_(300)  # so that no scores tie
    image, sizes, (stage,) = IMAGES[:1], [(64, 64)], network.stages
    features = network.compute_features(image).contiguous()
    proposals, _ = network.proposals(ImageList(image, sizes), {"0": features})
    outputs = stage.box_predictor(stage.box_head(stage.box_roi_pool(features, proposals)))
    found = stage.postprocess_detections(*outputs, proposals, sizes)
    expected, (rows,) = torch.column_stack([part[0] for part in found]), network(image)
    assert len(expected) > 4
    torch.testing.assert_close(rows[rows[:, 4] > 0], expected)


@torch.no_grad()
def test_detection_score_is_class_probability_times_objectness_of_own_proposal() -> None:
    network = build().to_module()
    network.proposals.head.cls_logits.weight.mul_(300)  # so that no scores tie
    # No layer moves a box, and each of the three classes has the probability 1/3.
    for layer in (network.proposals.head.bbox_pred, *(s.box_predictor for s in network.stages)):
        for parameter in layer.parameters():
            parameter.zero_()
    features = [network.compute_features(IMAGES[:1])]
    (anchors,) = network.proposals.anchor_generator(ImageList(IMAGES[:1], [(64, 64)]), features)
    (logits,), _ = network.proposals.head(features)
    objectness = logits.permute(0, 2, 3, 1).flatten().sigmoid()
    (rows,) = network(IMAGES[:1])
    rows = rows[rows[:, 4] > 0]
    own_anchors = torch.cdist(rows[:, :4], anchors.clamp(0, 64), p=1).argmin(1)
    assert len(own_anchors.unique()) > 4
    torch.testing.assert_close(rows[:, 4], objectness[own_anchors] / 3)


@pytest.mark.parametrize("side", [64, 128])
def test_detection_crops_keep_boxes_aligned_with_objects(side: int) -> None:
    batch = sample_crops(squares(40, 128), np.arange(80) % 40, side, True, np.random.default_rng(0))
    assert sum(len(target["boxes"]) for target in batch.targets) > 20
    for (image,), target in zip(batch.inputs, batch.targets, strict=True):
        boxes = torch.cat((target["boxes"], target["ignored"])).round().int().tolist()
        for left, top, right, bottom in boxes[: len(target["boxes"])]:
            assert image[top:bottom, left:right].mean() > 0.74
        for left, top, right, bottom in boxes:
            image[top:bottom, left:right] = 0
        assert (image > 0.72).sum() == 0


def test_detection_crops_are_independent_of_other_patients() -> None:
    cohort, rows = squares(20, 128), np.zeros(30, np.int64)
    crops = [
        sample_crops(own, rows, 64, True, np.random.default_rng(0)).inputs
        for own in (cohort, cohort.select([0]))
    ]
    assert torch.equal(*crops)


def test_detection_loss_does_not_treat_ignored_region_as_background() -> None:
    network, empty = build().module, squares(4).select([3, 3])

    def compute_loss(cohort: BoxCohort) -> float:
        batch = sample_crops(cohort, np.arange(2), 64, False, np.random.default_rng(0))
        features = network.compute_features(batch.inputs)
        return float(network.compute_losses(features, batch.targets, 64).sum())

    everything = np.array([[-64, -64, 128, 128, 1]], np.float32)
    assert (
        compute_loss(replace(empty, ignored=(everything,) * 2)) < 1e-5 < 0.1 < compute_loss(empty)
    )


@pytest.mark.slow
def test_detector_learns_two_classes_of_synthetic_squares() -> None:
    cohorts = {"train": squares(64, kinds=2), "test": squares(16, seed=1, kinds=2)}
    # Converged, since a result on the way there depends on how the processor rounds.
    training_config, data = TrainingConfig("adam", 0.002, batch=4, steps=200), CurrentData()
    shape = DataShape(CLASSES, 64)
    setup = TwinSetup(
        "a", shape, cohorts, training_config, Full(), 1, CPU_FP32, 0, None, lambda _, f: f()
    )
    learner = TASK.build_task(setup)
    start = learner.initial_parameters()
    trained = learner.train_locally(start, 0, data, None).vector
    before, after = (learner.score(one, "test", data, 0)["map_50"] for one in (start, trained))
    assert before < 0.2 < 0.8 < after


@torch.no_grad()
def test_detector_scores_stay_distinct_when_all_hidden_units_are_negative() -> None:
    network = build(task=replace(TASK, stages=1, objectness=False)).to_module()
    for layer in network.stages[0].box_head.modules():
        if isinstance(layer, torch.nn.Linear):
            layer.bias.sub_(10)
    (rows,) = network(IMAGES[:1])
    scores = rows[rows[:, 5] == 1, 4]
    assert len(scores.unique()) == len(scores) > 2


def test_detector_in_bfloat16_trains_with_nearly_the_same_loss_and_detects_in_float32() -> None:
    images = squares(2)
    training = TrainingConfig(batch=2, steps=1)
    shape = DataShape(CLASSES, 64)
    losses = []
    detections = []
    for compute in (CPU_FP32, replace(CPU_FP32, precision="bf16")):
        setup = TwinSetup(
            "a", shape, {"train": images}, training, Full(), 1, compute, 0, None, lambda _, f: f()
        )
        learner = TASK.build_task(setup)
        start = learner.initial_parameters()
        detections.append(np.concatenate(learner.detect(start, images)))
        losses.append(learner.train_locally(start, 0, CurrentData(), None).loss)
    assert losses[1] != losses[0]
    assert losses[1] == pytest.approx(losses[0], rel=0.1)
    assert len(detections[0])
    np.testing.assert_array_equal(*detections)


@pytest.mark.parametrize(("image_size", "regions"), [(64, 32), (256, 12)])
def test_region_heads_train_on_more_proposals_of_a_whole_image_than_of_a_crop(
    image_size: int, regions: int
) -> None:
    network = TASK.build_inference_network(DataShape(CLASSES, image_size), 0).module
    counts = []
    network.stages[0].box_head.register_forward_hook(lambda *call: counts.append(len(call[2])))
    batch = sample_crops(squares(4), np.array([3]), 64, False, np.random.default_rng(0))
    network.compute_losses(network.compute_features(batch.inputs), batch.targets, 64)
    assert counts == [regions]
