"""Predict how a change of the scan protocol affects a model (docs/how-to/rescan.md).

The model scores the stored images once, and once more for each change. Images are read in batches,
and only the network's outputs are kept.
"""

import tempfile
from array import array
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError, ScenarioError, UsageError
from p2pftl.core.findings import Finding, Level, sort_findings
from p2pftl.core.intervals import (
    Bools,
    Estimate,
    Floats,
    Integers,
    average_classes,
    estimate_proportion,
)
from p2pftl.core.utils.progress import track_items
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.dicom.kernels import find_kernel_group
from p2pftl.data.kernel_table import BUILT_IN_KERNELS, Kernel, find_kernel
from p2pftl.data.previews import encode_image
from p2pftl.data.stored_scan import COARSE_PIXEL_MM, StoredScan
from p2pftl.experiments.inference.prediction import (
    check_reads_files,
    predict_cohort,
    prepare_input,
)
from p2pftl.experiments.inference.scoring import tabulate_model
from p2pftl.experiments.inference.series import OUTPUTS, UNFAMILIAR
from p2pftl.experiments.inference.trained_model import TrainedModel
from p2pftl.experiments.validation.what_if_data import Cases, RescannableData, open_data
from p2pftl.reporting.results.what_if import Outcome, Rates, WhatIfResult
from p2pftl.scanner.qa.verdicts import QaLimits
from p2pftl.scanner.synthetic.rescan import Rescan, RescanTally

SWEEP_DOSES = (0.69, 0.5, 0.25)  # the first raises the noise just beyond the default QA limit
SWEEP_OFFSETS = (-50.0, -20.0, -5.0, 5.0, 20.0, 50.0)  # HU
_NOISE_DOUBTS = {
    "lung": (
        "Lung texture then counts as noise, so a lower dose adds too much: 1.4 to 2 times on lung"
        " crops. Whole slices avoid this"
    ),
    "settings": (
        f"They have too little tissue, or pixels above {COARSE_PIXEL_MM:g} mm. The added noise"
        f" follows the header, or else {AcquisitionSettings.mas:g} mAs, and can be off by a factor"
        " of two"
    ),
}
_RATES = ("sensitivity", "specificity")


@dataclass(frozen=True, kw_only=True)
class WhatIfOptions:
    """The changes to try, and how to judge them. See `Model.what_if` for the fields.

    Raises:
        P2pftlError: E613 or E118 for a value that is out of range
    """

    dose: Sequence[float] = ()
    kernel: Sequence[str] = ()
    hu_offset: Sequence[float] = ()
    kernels: Mapping[str, Kernel] = field(default_factory=dict)
    original_kernel: str | None = None
    pixel_mm: float | None = None
    hu_window: tuple[float, float] | None = None
    max_flips: float = 0.05
    previews: bool = False
    qa_limits: QaLimits = field(default_factory=QaLimits)

    def __post_init__(self) -> None:
        _check_range("the share of flips", self.max_flips, 0, 0.5)
        for offset in self.hu_offset:
            _check_range("the HU offset", offset, -1000, 1000)
        if self.pixel_mm is not None:
            _check_range("the pixel size", self.pixel_mm, 0.05, 20)
        if self.hu_window is not None:
            _check_range("the window's centre", self.hu_window[0], -40_000, 40_000)
            _check_range("the window's width", self.hu_window[1], 1, 2**16)
        if self.original_kernel and find_kernel_group(self.original_kernel) == "unknown":
            find_kernel(self.original_kernel, self.kernels)

    @property
    def is_sweep(self) -> bool:
        """Whether no change is given, so that the default changes are tried."""
        return not (self.dose or self.kernel or self.hu_offset)


class _Trial(NamedTuple):
    setting: str
    value: float | str
    change: Rescan

    @property
    def title(self) -> str:
        return self.change.describe() or "no change"


@dataclass(frozen=True)
class _Pass:
    """What is kept of one pass over the images.

    Attributes:
        outputs: the network's outputs, [images, K]
        checksums: of the network's inputs, [images]
        unfamiliar: number of images that are unlike the training images
        example: number and PNG of the image whose outputs moved most, if one was wanted
    """

    outputs: Floats
    checksums: Integers
    unfamiliar: int
    example: tuple[int, bytes] | None


def run_what_if(model: TrainedModel, path: Path, options: WhatIfOptions) -> WhatIfResult:
    """Rescan the images at `path` with each change, and compare the model's decisions.

    The default sweep leaves out the changes that the images do not allow, with a note.

    Raises:
        P2pftlError: E620 unless the model is a classifier with one or several labels; E118 or E336
            if the images cannot be rescanned as asked; E3xx if they cannot be read
    """
    _check_task(model)
    check_reads_files(model)
    notes = model.list_notes()
    outcomes = []
    examples = {}
    refusals = {}
    findings: list[Finding] = []
    with tempfile.TemporaryDirectory() as scratch:
        data = open_data(model, path, Path(scratch))
        trained_window = model.card["input"].get("hu_window")
        window = options.hu_window or data.hu_window or trained_window
        if window and trained_window and tuple(window) != tuple(trained_window):
            notes.append("the pictures show another CT window than those of training")
        if model.card["synthetic"] and not data.is_synthetic:
            notes.append("the model was trained on synthetic CT, and is not for real patients")
        trials = _list_trials(options, window)
        with_previews = data.is_synthetic or options.previews
        before = _predict(model, data)
        cases = data.list_cases()
        for trial in track_items("trying changes", trials):
            tally = RescanTally()
            change = replace(trial.change, tally=tally)
            try:
                after = _predict(model, data, change, before if with_previews else None)
            except ScenarioError as error:
                if not options.is_sweep:
                    raise
                refusals[trial.title] = error.with_traceback(None)
                continue
            doubts = [*_check_kernel(change, tally), *_check_noise(change, tally, data)]
            if trial.setting != "combined":  # its parts have been reported
                findings += doubts
            outcome = _compare(model, cases, trial, before, after)
            outcomes.append(replace(outcome, is_stress_test=any(one.is_grave for one in doubts)))
            if after.example:
                examples[trial.title] = after.example
        if not outcomes:
            raise next(iter(refusals.values()))
        previews = _add_stored_images(data, examples) if examples else {}
    single = "volume" if model.card["input"]["slices"] else "image"
    return WhatIfResult(
        model={key: model.card[key] for key in ("run", "twin", "digest")},
        is_synthetic=data.is_synthetic,
        images=len(before.outputs),
        cases=len(cases.patients),
        unit=cases.bags.unit if cases.bags else single,
        patients=len(np.unique(cases.patients)) if cases.has_patients else None,
        rates=_measure_rates(model, cases, before),
        outcomes=outcomes,
        max_flips=options.max_flips,
        qa_limits=options.qa_limits,
        notes=[
            *_explain_refusals(refusals),
            *_list_doubts(model, cases, before),
            *cases.notes,
            *notes,
        ],
        previews=previews,
        findings=sort_findings(findings),
    )


def _check_kernel(change: Rescan, tally: RescanTally) -> Iterator[Finding]:
    """Yield a warning unless the change of kernel was fitted for every slice."""
    if change.kernel and tally.unfitted:
        cause = "a built-in kernel only stands for a group of real ones"
        if change.kernel in change.kernels:
            cause = (
                f"no filter to {change.kernel} was fitted for the kernel of {tally.unfitted:,} of"
                f" {tally.slices:,} slices"
            )
        text = (
            f"{cause}, so a real change can flip far more or far fewer decisions. For a prediction,"
            " reconstruct one scan with both kernels, run p2pftl twin fit --pair OLD NEW --out"
            " kernels.yaml, and pass that file as --kernels"
        )
        yield Finding(codes.UNFITTED_KERNEL, Level.WARNING, text)


def _check_noise(change: Rescan, tally: RescanTally, data: RescannableData) -> Iterator[Finding]:
    """Yield the slices whose noise was not measured in soft tissue; a warning if most are such."""
    unmeasured = {source: tally.noise[source] for source in _NOISE_DOUBTS}
    if data.is_synthetic:  # these very settings have made the noise
        del unmeasured["settings"]
    level = Level.WARNING if 2 * sum(unmeasured.values()) > tally.slices else Level.NOTE
    for source, count in unmeasured.items():
        if count and change.dose < 1:
            text = (
                f"the noise of {count:,} of {tally.slices:,} slices could not be measured in soft"
                f" tissue. {_NOISE_DOUBTS[source]}"
            )
            yield Finding(codes.UNMEASURED_NOISE, level, text)


def _check_range(name: str, value: float, lowest: float, highest: float) -> None:
    if not lowest <= value <= highest:
        fix = f"allowed: {lowest:g} to {highest:g}"
        raise UsageError(codes.INVALID_OPTIONS, f"{name} {value:g} is out of range", fix=fix)


def _check_task(model: TrainedModel) -> None:
    if not (model.is_classifier or model.task.answer_kind == "labels"):
        problem = "what-if counts the decisions of a classifier, but this model has another task"
        fix = "give the twins of a scenario the new settings, run it, and evaluate on that run"
        raise UsageError(codes.CANNOT_USE_MODEL, problem, where=str(model.path), fix=fix)


def _list_trials(options: WhatIfOptions, window: Sequence[float] | None) -> list[_Trial]:
    """List each change alone and, if several settings have one value each, their combination."""
    if options.is_sweep:
        kernels = (*BUILT_IN_KERNELS, *options.kernels)
        options = replace(options, dose=SWEEP_DOSES, kernel=kernels, hu_offset=SWEEP_OFFSETS)
    declared = StoredScan.declare(
        options.original_kernel, options.pixel_mm, (window[0], window[1]) if window else None
    )
    unchanged = Rescan(kernels=options.kernels, declared=declared)
    values: dict[str, Sequence[Any]] = {
        "kernel": [*dict.fromkeys(options.kernel)],
        "dose": sorted({*options.dose}, reverse=True),
        "hu_offset": sorted({*options.hu_offset}),
    }
    trials = [
        _Trial(setting, value, replace(unchanged, **{setting: value}))
        for setting, own in values.items()
        for value in own
    ]
    single = {setting: own[0] for setting, own in values.items() if own}
    if len(single) == len(trials) > 1:
        combined = replace(unchanged, **single)
        trials.append(_Trial("combined", combined.describe(), combined))
    return trials


def _predict(
    model: TrainedModel,
    data: RescannableData,
    change: Rescan | None = None,
    reference: _Pass | None = None,
) -> _Pass:
    """Run the model on all images. With a `reference`, keep the image that differs most from it."""
    outputs = array("d")
    checksums = array("q")
    unfamiliar = 0
    example = None
    largest_shift = 0.0
    for cohort in data.read(change):
        for place, row in enumerate(predict_cohort(model, prepare_input(model, cohort))):
            number = len(checksums)
            outputs.extend(row[OUTPUTS])
            checksums.append(crc32(cohort.pixels[place].tobytes()))
            unfamiliar += row.get(UNFAMILIAR, False)
            if reference and number < len(reference.outputs):
                shift = np.abs(row[OUTPUTS] - reference.outputs[number]).max()
                if shift > largest_shift:
                    largest_shift = shift
                    example = number, encode_image(cohort, place)
    if not np.isfinite(outputs).all():
        problem = "the model's outputs for these data are not finite"
        fix = "use p2pftl predict to see the model's predictions"
        raise UsageError(codes.CANNOT_USE_MODEL, problem, where=str(model.path), fix=fix)
    return _Pass(
        np.reshape(outputs, (len(checksums), -1)), np.array(checksums), unfamiliar, example
    )


def _pool(cases: Cases, scored: _Pass) -> Floats:
    return cases.bags.pool(scored.outputs) if cases.bags else scored.outputs


def _decide(model: TrainedModel, cases: Cases, scored: _Pass) -> Any:
    """Return the decisions of `predict`, [cases, 1], or [cases, labels] with several labels."""
    outputs = _pool(cases, scored)
    if not model.is_classifier:
        return outputs > 0
    return np.array(model.task.tabulate_outputs(outputs, model.card)["prediction"])[:, None]


def _compare(
    model: TrainedModel, cases: Cases, trial: _Trial, before: _Pass, after: _Pass
) -> Outcome:
    if len(after.outputs) != len(before.outputs):
        problem = "the number of readable images changed while they were rescanned"
        raise DataError(codes.DATA_NOT_FOUND, problem, fix="use a folder that does not change")
    flipped = (_decide(model, cases, before) != _decide(model, cases, after)).mean(1)
    flips = estimate_proportion(flipped, np.ones(len(flipped)), cases.patients)
    assert flips is not None
    changed = int((before.checksums != after.checksums).sum())
    rates = _measure_rates(model, cases, after)
    return Outcome(trial.setting, trial.value, trial.title, flips.interval, changed, rates)


def _measure_rates(model: TrainedModel, cases: Cases, scored: _Pass) -> Rates:
    if cases.labels is None:
        return {}
    outputs = _pool(cases, scored)
    if model.is_classifier:
        table = tabulate_model(model, outputs, cases.labels, cases.patients)
        classes = table.scored_classes if table.positive is None else [table.positive]
        scores = [table.score_class(label) for label in classes]
    else:
        columns = zip(outputs.T > 0, cases.labels.T, strict=True)
        scores = [_score_label(found, truth, cases.patients) for found, truth in columns]
    means = {key: average_classes([one[key] for one in scores], cases.patients) for key in _RATES}
    return {key: mean.interval if mean else None for key, mean in means.items()}


def _score_label(found: Bools, truth: Floats, patients: Integers) -> dict[str, Estimate | None]:
    """Score one of several labels, whose `truth` is 1, 0 or NaN."""
    is_right = found == truth
    counted = {"sensitivity": truth == 1, "specificity": truth == 0}
    return {
        key: estimate_proportion((is_right & own).astype(float), own.astype(float), patients)
        for key, own in counted.items()
    }


def _add_stored_images(
    data: RescannableData, examples: Mapping[str, tuple[int, bytes]]
) -> dict[str, tuple[bytes, bytes]]:
    wanted = {number for number, _ in examples.values()}
    images = ((cohort, place) for cohort in data.read(None) for place in range(len(cohort)))
    stored = {k: encode_image(*image) for k, image in enumerate(images) if k in wanted}
    return {title: (stored[number], after) for title, (number, after) in examples.items()}


def _explain_refusals(refusals: Mapping[str, ScenarioError]) -> Iterator[str]:
    titles = defaultdict(list)
    for title, error in refusals.items():
        titles[str(error)].append(title)
    for reason, own in titles.items():
        yield f"not tried: {', '.join(own)}. {reason}"


def _list_doubts(model: TrainedModel, cases: Cases, before: _Pass) -> Iterator[str]:
    if before.unfamiliar:
        yield f"{before.unfamiliar:,} of the stored images are unlike those of training"
    decisions = _decide(model, cases, before)
    if len(decisions) > 1 and (decisions == decisions[0]).all():
        yield "all stored images get the same decision, so few flips do not show a robust model"
    if cases.labels is None:
        return
    positive = None
    if model.is_classifier:
        positive = tabulate_model(
            model, _pool(cases, before), cases.labels, cases.patients
        ).positive
    if positive is None:
        yield "sensitivity and specificity are means over the classes"
    else:
        yield f"the positive class is {model.data.classes[positive]}"
