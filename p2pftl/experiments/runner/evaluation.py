"""Collect decision thresholds and test predictions from the twins of a finished run."""

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.core.intervals import Estimate, Floats, Integers, average_models
from p2pftl.core.params import Vector
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.core.utils.progress import track_activity
from p2pftl.data.cohort import Cohort, Sample, number_patients, stack_targets
from p2pftl.data.columns import name_subgroups
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.lda.class_statistics import compute_class_statistics
from p2pftl.learning.lda.ridge import fit_linear_discriminant
from p2pftl.learning.tasks.box_metrics import (
    build_coco_dataset,
    list_coco_annotations,
    list_coco_results,
)
from p2pftl.learning.tasks.estimates import PredictedCases
from p2pftl.learning.tasks.extended import ExtendedLearner
from p2pftl.learning.tasks.network_task import NetworkTask
from p2pftl.learning.thresholds import Threshold, ThresholdRule
from p2pftl.reporting.results.evaluation.detections import DetectorPredictions, ScoredDetections
from p2pftl.reporting.results.evaluation.prediction_set import (
    HeldOutSet,
    RunPredictionSet,
    TwinPredictions,
)
from p2pftl.reporting.results.evaluation.predictions import compute_probabilities
from p2pftl.reporting.results.run_state import RunState
from p2pftl.scenario.plan import Plan
from p2pftl.simulation.interfaces import ModelSource
from p2pftl.simulation.worker import ModelQuery

BASELINE_SHRINK = 0.01  # one-hot covariates add up to 1, so their covariance is singular


@track_activity("evaluating the final models")
def collect_predictions(
    plan: Plan, twins: Sequence[str], models: ModelSource, state: RunState
) -> RunPredictionSet:
    """Collect the test set of a simulated run and the honest twins' predictions for it."""
    predictions = RunPredictionSet(describe_test_set(plan))
    tested = [name for name in twins if is_evaluated(name, state)]
    if not plan.catalogue.classes_by_twin:
        for name in tested:
            predictions.at_sites[name] = estimate_own_site_score(plan, name, models)
        predictions.on_common_test = _estimate_common_score(plan, tested, models)
    if not plan.collects_predictions:
        return predictions

    known = dict[str, str]()  # model -> twin whose predictions can be reused
    for name in tested:
        # Twins with the same model make the same predictions, unless each has its own pooling
        # offsets or head. Only the threshold is then computed per twin.
        is_alike = plan.label_unit == "image" and not _compares_heads(plan)
        is_alike &= name not in plan.own_networks
        model = (is_alike and state.rows[name].model) or name
        if model in known and known[model] in predictions.twins:
            query = ModelQuery(
                partial(choose_threshold, plan.threshold_rule, plan.last_round), False
            )
            threshold = models.query_models(name, query)[0] if plan.threshold_rule else None
            predictions.twins[name] = replace(predictions.twins[known[model]], threshold=threshold)
        else:
            predictions.add_twin_predictions(name, collect_twin_predictions(plan, name, models))
            known[model] = name
    return predictions


def save_detections(predictions: RunPredictionSet, classes: Sequence[str], folder: Path) -> None:
    """Write a detection run's test set as a COCO file, and each twin's boxes as COCO results.

    Images and patients are identified only by numbers.
    """
    if not predictions.detectors:
        return
    truth = next(iter(predictions.detectors.values())).truth
    test = predictions.test
    dataset = build_coco_dataset(list_coco_annotations(truth), len(truth), classes[1:])
    for row, image in enumerate(dataset["images"]):
        image |= {"patient": int(test.patients[row]), "site": test.sites[row]}
    files = {name: list_coco_results(one.detections) for name, one in predictions.detectors.items()}
    make_private_folder(folder)
    for name, content in (files | {"test.coco": dataset}).items():
        write_atomically(folder / f"{name}.json", json.dumps(content).encode())


def is_evaluated(name: str, state: RunState) -> bool:
    """Return whether a twin is honest, and has taken part long enough to be tested."""
    return name not in state.attackers and "test" in state.rows[name].metrics


def collect_twin_predictions(
    plan: Plan, name: str, models: ModelSource
) -> TwinPredictions | DetectorPredictions:
    """Return the test predictions of a twin's final classifier or detector."""
    predict = partial(_predict_test_images, plan.threshold_rule, plan.last_round)
    predictions = models.query_models(name, ModelQuery(predict, False))[0]
    if isinstance(predictions, DetectorPredictions) or not _compares_heads(plan):
        return predictions
    query = ModelQuery(_compare_heads, False)
    return replace(predictions, heads=models.query_models(name, query)[0])


def estimate_own_site_score(plan: Plan, name: str, models: ModelSource) -> Estimate | None:
    """Return the leading metric of a twin's last model on the test patients of its own site.

    Returns None for classifiers, whose metric is computed from their collected predictions.
    """
    split = "test" if plan.scenario.runs_at_live_site else "own_test"
    return _estimate_twin_score(plan, name, models, split)


def _estimate_common_score(
    plan: Plan, twins: Sequence[str], models: ModelSource
) -> Estimate | None:
    """Return the twins' mean on the common test set, if no other result gives its interval."""
    task = plan.scenario.task
    has_case_results = plan.collects_predictions or plan.scenario.data.source.has_masks
    if has_case_results or not (isinstance(task, NetworkTask) and task.has_estimates):
        return None
    return average_models([_estimate_twin_score(plan, name, models, "test") for name in twins])


def _estimate_twin_score(plan: Plan, name: str, models: ModelSource, split: str) -> Estimate | None:
    task = plan.scenario.task
    samples = getattr(plan.shards[name], split)
    if task.is_classifier or not samples:
        return None
    if not (isinstance(task, NetworkTask) and (task.has_estimates or task.answer_kind == "boxes")):
        read = partial(_read_score, task.metrics.leading.key, split, plan.last_round)
        return models.query_models(name, ModelQuery(read, False))[0]
    listed = plan.list_cases(samples)
    cases = PredictedCases(
        np.empty(0), stack_targets(listed), number_patients(listed), plan.catalogue.classes
    )
    query = ModelQuery(partial(_estimate_leading_metric, cases, split, plan.last_round), False)
    return models.query_models(name, query)[0]


def _read_score(
    key: str, split: str, round: int, task: Any, vector: Vector, data: CurrentData
) -> Estimate | None:
    """Return a metric without an interval, for a task that gives no results by patient."""
    value = task.score(vector, split, data, round).get(key)
    return Estimate(value, np.zeros(1), 0) if value is not None and np.isfinite(value) else None


def _estimate_leading_metric(
    cases: PredictedCases, split: str, round: int, task: Any, vector: Vector, data: CurrentData
) -> Estimate | None:
    from p2pftl.learning.metrics import pool_outputs
    from p2pftl.learning.tasks.image_network import compute_image_predictions

    if isinstance(task, ExtendedLearner):
        data = task.apply_chosen_pooling(vector, split, data, round)
        vector = task.split_vector(vector)[0]
        task = task.base
    policy = task.policy
    cohort = task.cohort(split, data)
    key = task.policy.metrics.leading.key
    if policy.answer_kind == "boxes":
        boxes = task.detect(vector, cohort)
        thresholds = np.zeros(len(cohort))
        return ScoredDetections(boxes, cohort, cases.patients, thresholds).score()[key]
    network = task.make_predictor(vector, round)
    if policy.choose_pooling(None):
        results = pool_outputs(compute_image_predictions(network, cohort), cohort).double().numpy()
    else:
        results = policy.measure_cases(network, cohort)
    with np.errstate(all="ignore"):
        found: Estimate | None = policy.estimate_scores(cases._replace(results=results)).get(
            (key, "")
        )
    return found


def _compares_heads(plan: Plan) -> bool:
    knowledge = plan.scenario.knowledge
    return bool(knowledge and knowledge.has_closed_form_head and plan.scenario.exchanges_models)


def _compare_heads(task: Any, vector: Vector, data: CurrentData) -> dict[str, Floats]:
    return task.compare_heads(vector, "test", data) if isinstance(task, ExtendedLearner) else {}


def choose_threshold(
    rule: ThresholdRule | None, round: int, task: Any, vector: Vector, data: CurrentData
) -> Threshold | None:
    """Choose a decision threshold on validation data, or return None if `rule` is None.

    This runs in the twin's process.
    """
    if rule is None:
        return None
    if detector := _find_detector(task):
        vector = vector[: detector.layout.size]  # without a knowledge policy's parameters
        threshold: Threshold = detector.choose_threshold(rule, vector, data)
        return threshold
    validation = _predict_split(task, vector, "validation", data, round)
    return rule.choose(compute_probabilities(validation.logits), validation.labels)


def describe_threshold(
    rule: ThresholdRule | None, round: int, task: Any, vector: Vector, data: CurrentData
) -> dict[str, object]:
    """Return the `threshold` entry of a model card, or {} without a threshold rule."""
    threshold = choose_threshold(rule, round, task, vector, data)
    if rule is None or threshold is None:
        return {}
    return {"threshold": {**asdict(threshold), "positive": rule.positive}}


def describe_pooling(round: int, task: Any, vector: Vector, data: CurrentData) -> dict[str, object]:
    """Return a model card's entry on how slice outputs are combined, or {} if they are not."""
    from p2pftl.learning.tasks.learner import Learner  # imports torch

    if isinstance(task, ExtendedLearner):
        data = task.apply_chosen_pooling(vector, "train", data, round)
        task = task.base
    cohort = task.cohort("train", data) if isinstance(task, Learner) else None
    bags = cohort.bags if isinstance(cohort, Cohort) else None
    return {"pooling": {"unit": bags.unit, **asdict(bags.pooling)}} if bags else {}


def _find_detector(task: Any) -> Any:
    learner = task.base if isinstance(task, ExtendedLearner) else task
    return learner if hasattr(learner, "detect") else None


def _predict_test_images(
    rule: ThresholdRule | None, round: int, task: Any, vector: Vector, data: CurrentData
) -> TwinPredictions | DetectorPredictions:
    if rule and (detector := _find_detector(task)):
        vector = vector[: detector.layout.size]  # without a knowledge policy's parameters
        test = detector.cohort("test", data)
        threshold = detector.choose_threshold(rule, vector, data)
        return DetectorPredictions(detector.detect(vector, test), test.without_pixels(), threshold)
    predictions = _predict_split(task, vector, "test", data, round)
    return replace(predictions, threshold=choose_threshold(rule, round, task, vector, data))


def _predict_split(
    task: Any, vector: Vector, split: str, data: CurrentData, round: int
) -> TwinPredictions:
    """Return a classifier's predictions. Undefined logits become a uniform prediction."""
    logits, labels = task.compute_logits(vector, split, data, round)
    is_undefined = logits.softmax(1).isnan().any(1, keepdim=True)
    finite = logits.masked_fill(is_undefined, 0.0).nan_to_num()
    return TwinPredictions(finite.double().numpy(), np.array(labels), None)


def list_subgroups(
    samples: Sequence[Sample],
    sites: list[str],
    patients: Sequence[str],
    columns: Sequence[str],
    *,
    has_patients: bool,
) -> tuple[dict[str, list[str]], dict[str, list[str]]]:
    """Assign each sample to subgroups by site, vendor, kernel, scanner and table column.

    `sites` and `patients` have one entry per sample. The two results are the `subgroups` and
    `columns` of a `HeldOutSet`.
    """
    subgroups = {"site": sites}
    acquisitions = [sample.acquisition for sample in samples]
    subgroups["vendor"] = [text.partition(" ")[0] for text in acquisitions]
    subgroups["kernel"] = acquisitions  # a kernel name is meaningful only with its vendor
    subgroups["scanner"] = [s.scanner if s.scanner != s.acquisition else "" for s in samples]
    pairs = {*zip(sites, subgroups["scanner"], strict=True)}
    if len(pairs) == len({*sites}) == len({*subgroups["scanner"]}):
        del subgroups["scanner"]  # the same groups as the sites
    order = {}
    for place, column in enumerate(columns):
        cells = [sample.subgroups[place] if sample.subgroups else "" for sample in samples]
        kind = f"{column} (table)" if any(subgroups.get(column, ())) else column
        subgroups[kind], order[kind] = name_subgroups(cells, patients, has_patients=has_patients)
    return {kind: names for kind, names in subgroups.items() if any(names)}, order


def describe_test_set(plan: Plan) -> HeldOutSet:
    """Describe the test images' patients and subgroups, and the size of each data split."""
    tests = {name: plan.list_cases(shard.test) for name, shard in plan.acquired_shards.items()}
    samples = plan.test_cases
    owners = list[str]()
    # Find the site of each test case. A common test set is attributed to sites by patient.
    if plan.scenario.runs_at_live_site or plan.catalogue.classes_by_twin:
        owners = sites = [name for name, test in tests.items() for _ in test]
    else:
        own = {s.patient: name for name, one in plan.acquired_shards.items() for s in one.own_test}
        sites = [own.get(sample.patient, plan.tested_site) for sample in samples]
    keys = [f"{site} {sample.patient}" for site, sample in zip(sites, samples, strict=True)]
    has_patients = plan.catalogue.group == "patient"
    columns = plan.scenario.evaluate.subgroups
    subgroups, order = list_subgroups(samples, sites, keys, columns, has_patients=has_patients)
    positive, is_assumed = plan.positive_class or (None, False)
    lead = plan.scenario.evaluate.lead
    if lead == "auto" and not (owners or plan.twins_are_sites):
        lead = "all"
    return HeldOutSet(
        _count_flow(plan),
        np.unique(keys, return_inverse=True)[1],
        subgroups,
        positive,
        is_assumed,
        owners,
        has_patients,
        plan.label_unit,
        plan.describe_pooling(),
        sites=sites,
        origins=[*map(plan.find_source_site, sites, samples, strict=True)],
        columns=order,
        covariate_baselines=_predict_from_covariates(plan),
        lead=lead,
    )


def _predict_from_covariates(plan: Plan) -> dict[str, Floats]:
    """Predict test logits [N, classes] from each covariate alone and from all together.

    Each baseline is an LDA fitted on the training cases of all twins, or at a live site on the
    local training cases.
    """
    inputs = plan.scenario.columns.list_input_names()
    shards = plan.acquired_shards.values()
    if not (inputs and plan.has_common_classifier and plan.test_samples):
        return {}
    train, labels = _stack_covariates(plan, [shard.train for shard in shards])
    tests = (
        [shard.test for shard in shards] if plan.scenario.runs_at_live_site else [plan.test_samples]
    )
    test = _stack_covariates(plan, tests)[0]
    classes = len(plan.catalogue.classes)
    names = [*dict.fromkeys(inputs)]
    if len({*labels}) < 2:
        return {}
    predicted = {}
    for chosen in (*([name] for name in names), names):
        used = np.isin(inputs, chosen)
        statistics = compute_class_statistics(train[:, used], labels, classes)
        weight, bias = fit_linear_discriminant(statistics, classes, BASELINE_SHRINK, "diagonal")
        predicted[" + ".join(chosen)] = test[:, used] @ weight.T + bias
    return predicted


def _stack_covariates(plan: Plan, parts: Sequence[Sequence[Sample]]) -> tuple[Floats, Integers]:
    """Return the mean covariates [cases, K] and the label of each image or image group."""
    cases = [[part[row] for row in rows] for part in parts for rows in plan.group_cases(part)]
    means = [np.mean([sample.covariates for sample in case], axis=0) for case in cases]
    return np.array(means), np.array([case[0].label for case in cases])


def _count_flow(plan: Plan) -> dict[str, Any]:
    """Count the images, patients and labels in each data split."""
    shards = plan.acquired_shards.values()
    is_common = not (plan.scenario.runs_at_live_site or plan.catalogue.classes_by_twin)
    parts: dict[str, Sequence[Sequence[Sample]]] = {
        "usable": [plan.catalogue.samples],
        "train": [shard.train for shard in shards],
        "validation": [shard.validation for shard in shards],
        "test": [plan.test_samples] if is_common else [shard.test for shard in shards],
        "left_out_sites": [plan.left_out_samples],
    }
    classes = len(plan.catalogue.classes) if plan.has_common_classifier else 0
    flow: dict[str, Any] = {}
    for name, groups in parts.items():
        labels = Counter(sample.label for group in groups for sample in plan.list_cases(group))
        flow[name] = {
            "images": sum(map(len, groups)),
            **({} if plan.label_unit == "image" else {"cases": labels.total()}),
            "patients": sum(len({sample.patient for sample in group}) for group in groups),
            "labels": [labels[label] for label in range(classes)],
        }
    usable, *used = (part["images"] for part in flow.values())
    return flow | {"unused": max(0, usable - sum(used))}
