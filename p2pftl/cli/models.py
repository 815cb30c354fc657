"""Define the `predict`, `evaluate`, `what-if` and `export` commands."""

import csv
import os
from enum import StrEnum
from itertools import chain
from pathlib import Path
from typing import Annotated, Literal

import typer

from p2pftl.cli.options import Trust, option
from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.formats.runs import EVALUATION
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.csv_cells import unescape_formula
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.terminal_text import format_count, print_text

DeviceOption = Annotated[
    Literal["auto", "cpu", "cuda"],
    typer.Option(help="Device to predict on. auto uses the GPU if there is one."),
]


class ExportFormat(StrEnum):
    """File format of an exported model."""

    torch = "torch"
    onnx = "onnx"
    safetensors = "safetensors"


class AggregationLevel(StrEnum):
    """The level at which predictions are aggregated into table rows."""

    image = "image"
    series = "series"
    study = "study"
    patient = "patient"
    folder = "folder"


class TrackerName(StrEnum):
    """Experiment tracker that receives the curves of a run."""

    tensorboard = "tensorboard"
    mlflow = "mlflow"
    wandb = "wandb"


@track_activity("predicting")
def predict(
    model: Annotated[
        Path,
        typer.Argument(metavar="MODEL", help="Model file, such as RUN/models/ct-01.safetensors."),
    ],
    files: Annotated[
        list[Path], typer.Argument(metavar="FILES", help="Images or volumes, or their folders.")
    ],
    out: Annotated[
        Path, typer.Option(metavar="FILE", help="Output table. Masks go to a folder beside it.")
    ] = Path("predictions.csv"),
    by: Annotated[
        AggregationLevel | None,
        typer.Option(help="Write one row per this unit. Default: the unit of the training labels."),
    ] = None,
    table: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="CSV table of the covariates, if the model has any."),
    ] = None,
    explain: Annotated[
        bool, typer.Option("--explain", help="Also write the images with saliency maps or boxes.")
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Overwrite the results.")] = False,
    trust: Trust = False,
    device: DeviceOption = "auto",
) -> int:
    """Predict with a trained model; write a table, and masks for segmentation."""
    from p2pftl.data.volumes.mask_writer import delete_earlier_masks
    from p2pftl.experiments.inference.cases import create_page
    from p2pftl.experiments.inference.prediction import predict_files
    from p2pftl.experiments.inference.trained_model import load_model, make_write_error

    trained = load_model(model, device=device)
    masks = out.with_name(f"{out.stem}-masks")
    page = create_page(trained) if explain else None
    page_file = out.with_name(f"{out.stem}-cases.html")
    _check_are_free([out, masks, page_file] if page else [out, masks], force)
    _check_inputs_are_kept([*files, table] if table else files, out, masks)
    try:
        has_masks = out.is_file() and masks.exists()
        earlier = out.read_text("utf-8", "surrogateescape") if has_masks else ""
        out.parent.mkdir(parents=True, exist_ok=True)
        predictions = predict_files(
            trained, files, masks, by and by.value, with_examples=explain, table=table
        )
        content = predictions.format_csv().encode(errors="surrogateescape")
        write_atomically(out, content, mode=0o600)
        cells = chain.from_iterable(csv.reader(earlier.splitlines()))
        delete_earlier_masks(masks, map(unescape_formula, cells), predictions.mask_files)
    except OSError as error:
        raise make_write_error(out, error) from None
    print_text(f"model {model} ({trained.describe_self_check(trained.self_check_difference)})")
    print_text(f"table {out} ({format_count(len(predictions.rows), 'line')})")
    if page:
        page.write(page_file, {"answers": predictions.examples}, images=predictions.images)
        print_text(f"page {page_file} (it shows patients' images)")
    for message in predictions.format_messages():
        print_text(message)
    if trained.card["synthetic"]:
        print_text("note this model was trained on synthetic images")
    return 0


@track_activity("evaluating the model")
def evaluate(
    model: Annotated[
        Path,
        typer.Argument(metavar="MODEL", help="Model file, such as RUN/models/ct-01.safetensors."),
    ],
    data: Annotated[
        Path,
        typer.Argument(
            metavar="DATA",
            help="A folder, table, COCO file or scenario, or a run folder to use its test set.",
        ),
    ],
    out: Annotated[
        Path,
        typer.Option(metavar="FILE", help="Output report. Metrics go to a .json file beside it."),
    ] = Path("evaluation.html"),
    subgroups: Annotated[
        list[str] | None,
        option("--subgroup", metavar="COLUMN", help="Also score by this column. Repeatable."),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Overwrite the results.")] = False,
    trust: Trust = False,
    device: DeviceOption = "auto",
) -> int:
    """Validate a trained model on labelled data, and write a report with confidence intervals."""
    page = out if out.suffix == ".html" else Path(f"{out}.html")
    figures = page.with_suffix(".json")
    _check_are_free([page, figures], force)
    from p2pftl.experiments.inference.trained_model import load_model, make_write_error
    from p2pftl.experiments.validation.evaluation import evaluate_model
    from p2pftl.reporting.report.pages import evaluation_report
    from p2pftl.reporting.results.summary import serialize_summary

    document = evaluate_model(load_model(model, device=device), data, subgroups or ())
    for line in evaluation_report.describe_evaluation(document):
        print_text(line)
    try:
        page.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(figures, serialize_summary(EVALUATION.stamp(document)), mode=0o600)
        write_atomically(page, evaluation_report.render_evaluation_report(document), mode=0o600)
    except OSError as error:
        raise make_write_error(page, error) from None
    print_text(f"report {page}, figures {figures}")
    return 0


@track_activity("rescanning the images")
def what_if(
    model: Annotated[
        Path,
        typer.Argument(metavar="MODEL", help="Model file, such as RUN/models/ct-01.safetensors."),
    ],
    data: Annotated[
        Path,
        typer.Argument(
            metavar="DATA", help="Images as for predict, or labelled data as for evaluate."
        ),
    ],
    dose: Annotated[
        list[float] | None, option(metavar="SHARE", help="Share of the present dose. Repeatable.")
    ] = None,
    kernel: Annotated[
        list[str] | None,
        option(metavar="NAME", help="soft, standard, lung, bone, or one of --kernels. Repeatable."),
    ] = None,
    hu_offset: Annotated[
        list[float] | None, option(metavar="HU", help="Shift of the CT numbers. Repeatable.")
    ] = None,
    kernels: Annotated[
        Path | None, option(metavar="FILE", help="YAML file with kernels, as from twin fit.")
    ] = None,
    original_kernel: Annotated[
        str | None, option(metavar="NAME", help="Kernel of the images that name no known one.")
    ] = None,
    pixel_mm: Annotated[
        float | None, option(metavar="MM", help="Pixel size of pictures such as PNG.")
    ] = None,
    hu_window: Annotated[
        tuple[float, float] | None,
        option(metavar="CENTRE WIDTH", help="CT window of pictures. Default: the model's."),
    ] = None,
    max_flips: Annotated[
        float, typer.Option(metavar="SHARE", help="Share of flipped decisions that is tolerated.")
    ] = 0.05,
    limits: Annotated[
        Path | None, option(metavar="FILE", help="Your QA limits, as for twin watch.")
    ] = None,
    previews: Annotated[
        bool, typer.Option("--previews", help="Show real patients' images on the page.")
    ] = False,
    out: Annotated[
        Path,
        typer.Option(metavar="FILE", help="Output page. Figures go to a .json file beside it."),
    ] = Path("what-if.html"),
    force: Annotated[bool, typer.Option("--force", help="Overwrite the results.")] = False,
    trust: Trust = False,
    device: DeviceOption = "auto",
) -> int:
    """Predict how many of a model's decisions flip with another kernel, dose or HU offset.

    Without --dose, --kernel and --hu-offset, it tries a range of each. It needs no labels.
    A kernel that was not fitted with twin fit --pair gives a stress test, not a prediction.
    """
    page = out if out.suffix == ".html" else Path(f"{out}.html")
    figures = page.with_suffix(".json")
    _check_are_free([page, figures], force)
    from p2pftl.experiments.inference.trained_model import load_model, make_write_error
    from p2pftl.experiments.validation.what_if import WhatIfOptions, run_what_if
    from p2pftl.hospital.qa.limits_file import load_limits
    from p2pftl.reporting.report.pages import what_if_report as report
    from p2pftl.reporting.report.terminal.console import format_table
    from p2pftl.scanner.qa.verdicts import QaLimits
    from p2pftl.scenario.load import load_kernels

    options = WhatIfOptions(
        dose=dose or (),
        kernel=kernel or (),
        hu_offset=hu_offset or (),
        kernels=load_kernels(kernels) if kernels else {},
        original_kernel=original_kernel,
        pixel_mm=pixel_mm,
        hu_window=hu_window,
        max_flips=max_flips,
        previews=previews,
        qa_limits=load_limits(limits).limits if limits else QaLimits(),
    )
    result = run_what_if(load_model(model, device=device), data, options)
    print_text(f"data {report.describe_data(result)}")
    print_text(format_table(report.tabulate_outcomes(result)).rstrip())
    print_text(report.describe_worst_change(result))
    for finding in result.findings:
        print_text(str(finding))
    if tolerances := report.tabulate_tolerances(result):
        print_text(f"Single changes that flip at most {100 * max_flips:g} % of the decisions:")
        print_text(format_table(tolerances).rstrip())
        print_text(report.explain_tolerances(result))
    for note in report.list_limitations(result):
        print_text(f"note {note}")
    try:
        report.write_what_if_report(result, page)
    except OSError as error:
        raise make_write_error(page, error) from None
    shown = " (it shows patients' images)" if result.previews and not result.is_synthetic else ""
    print_text(f"report {page}{shown}, figures {figures}")
    return 0


def _check_are_free(outputs: list[Path], force: bool) -> None:
    if taken := [path for path in outputs if path.exists() and not force]:
        fix = "choose another --out, or --force"
        raise UsageError(
            codes.OUTPUT_EXISTS, "the output path already exists", where=str(taken[0]), fix=fix
        )


def _check_inputs_are_kept(inputs: list[Path], out: Path, masks: Path) -> None:
    """Raise E601 if an input is the table, or is in the folder of the masks, even by a link."""
    from p2pftl.data.archives import list_files_and_zip_members

    folders = [path for path in inputs if path.is_dir() and masks.exists()]
    for file in chain(inputs, *map(list_files_and_zip_members, folders)):
        resolved = Path(os.path.realpath(file))
        is_table = file in inputs and resolved == out.resolve()
        if is_table or resolved.is_relative_to(masks.resolve()):
            problem = "the results could overwrite an input"
            fix = "choose an --out outside the folders of the inputs"
            raise UsageError(codes.OUTPUT_EXISTS, problem, where=str(out), fix=fix)


@track_activity("exporting the model")
def export(
    run: Annotated[Path, typer.Argument(metavar="RUN", help="A run's folder, or one model file.")],
    format: Annotated[
        ExportFormat | None, option(help="File format. Default: torch, a torch.export program.")
    ] = None,
    twin: Annotated[
        str | None, option(metavar="NAME", help="Export only this twin's model.")
    ] = None,
    best: Annotated[
        bool, typer.Option("--best", help="Export the best models, not the last.")
    ] = False,
    public: Annotated[
        bool,
        typer.Option("--public", help="Export a private run's publishable model, with its card."),
    ] = False,
    out: Annotated[
        Path | None, option(metavar="DIR", help="Output folder. Default: beside the models.")
    ] = None,
    to: Annotated[
        TrackerName | None,
        option(help="Export the training curves to this tracker, instead of the models."),
    ] = None,
    uri: Annotated[
        str, option(metavar="ADDRESS", help="MLflow server or database. Default: mlflow.db.")
    ] = "",
    trust: Trust = False,
) -> int:
    """Export models (PyTorch, ONNX), or curves to a tracker."""
    if uri and to is not TrackerName.mlflow:
        raise UsageError(
            codes.INVALID_OPTIONS, "--uri is for MLflow only", fix="give --to mlflow, or no --uri"
        )
    if public and (twin or best or to):
        problem = "--public exports the one model that all twins share"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="leave out --twin, --best and --to")
    if public:
        _export_public_model(run, format or ExportFormat.torch, out)
    elif to is None:
        _export_models(run, format or ExportFormat.torch, twin, best, out)
    elif format or twin or best or out:
        problem = "--to exports curves; --format, --twin, --best and --out are for models"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="use two separate export commands")
    else:
        from p2pftl.core.plugins.registry import find_policy
        from p2pftl.experiments.trackers.export import export_run

        tracker = find_policy("sink", to.value)(**({"uri": uri} if uri else {}))
        print_text(f"curves exported; to see them: {export_run(run, tracker)}")
    return 0


def _export_public_model(run: Path, format: ExportFormat, out: Path | None) -> None:
    from p2pftl.experiments.inference.export import export_card, export_model
    from p2pftl.experiments.inference.trained_model import find_public_model_file, load_model
    from p2pftl.experiments.runner.public_model import list_public_model_warnings
    from p2pftl.reporting.results.public_scores import (
        describe_public_scores,
    )

    model = load_model(find_public_model_file(run))
    written, check = export_model(model, format.value, out or model.path.parent)
    card_file = written.with_suffix(".json")
    export_card(model, card_file)
    privacy = model.card["privacy"]
    print_text(f"model {written} ({check})")
    print_text(f"card {card_file}")
    print_text(
        f"privacy epsilon {privacy['epsilon']:g} and delta {privacy['delta']:g}"
        f" per {privacy['unit']}"
    )
    members = [
        twin if twin == site else f"{twin} ({site})" for twin, site in privacy["members"].items()
    ]
    if origin := privacy.get("public_images"):
        print_text(f"public images {origin}")
    print_text(f"members {', '.join(members)}")
    if evaluation := model.card.get("evaluation"):
        print_text(describe_public_scores(evaluation))
    for caveat in model.card["caveats"]:
        print_text(f"note {caveat}")
    warnings = list_public_model_warnings(run)
    for warning in warnings:
        print_text(f"warning {warning}")
    if warnings:
        print_text(
            "This finding is not in the card. Epsilon covers neither the finding nor a decision not"
            " to publish (docs/how-to/publish.md#if-the-export-warns)."
        )


def _export_models(
    run: Path, format: ExportFormat, twin: str | None, best: bool, out: Path | None
) -> None:
    from p2pftl.experiments.inference.export import export_model
    from p2pftl.experiments.inference.trained_model import (
        find_model_file,
        list_model_files,
        load_model,
    )

    if run.is_file():
        files = [run]
    else:
        files = (
            [find_model_file(run, twin, best)] if twin else [*list_model_files(run, best).values()]
        )
    caveats: list[str] = []
    for file in files:
        model = load_model(file)
        written, check = export_model(model, format.value, out or file.parent)
        print_text(f"model {written} ({check})")
        caveats += model.card["caveats"]
    for caveat in dict.fromkeys(caveats):
        print_text(f"note {caveat}")
