"""Write a starter scenario, for synthetic CT or for a folder of the user's data.

For a folder, the steps are: import the cases, try the scenario in a temporary folder, and only then
write the user's files. The trial decodes the images, so that `plan` finds them in the cache.
"""

import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError, suggest_name
from p2pftl.core.utils.optional import format_install_command, list_missing_packages
from p2pftl.core.utils.terminal_text import format_count, join_names
from p2pftl.data.cohort import Catalogue, Shard
from p2pftl.data.previews import write_contact_sheet
from p2pftl.importing.case_files import name_case_file, replace_cases, write_cases, write_text
from p2pftl.importing.columns import keep_named_columns
from p2pftl.importing.imported_data import ImportedData
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.patients import check_patients_are_clear
from p2pftl.importing.questions import check_notes, import_or_ask
from p2pftl.importing.starter import summary
from p2pftl.importing.starter.column_hints import suggest_columns
from p2pftl.importing.starter.detection import choose_classes_and_size
from p2pftl.importing.starter.layout_options import describe_layout
from p2pftl.importing.starter.scenario_text import (
    DETECTION_SOURCES,
    Study,
    format_scenario,
    read_template,
)
from p2pftl.importing.starter.segmentation import derive_settings
from p2pftl.importing.starter.sites import choose_twins, list_origins
from p2pftl.importing.starter.volume_window import add_volume_window
from p2pftl.importing.volume_masks import make_pattern
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.schema import NAME_PATTERN, Scenario
from p2pftl.scenario.shards import divide_among_twins, list_scenario_samples

MIN_PATIENTS = 6  # two for each twin, and two to test on
MAX_MINUTES = 100_000  # ten weeks of a CPU core, or about a day of a GPU
_NO_OPTIONS = ImportOptions()
_EXTRAS = {"volumes": "segmentation", **dict.fromkeys(DETECTION_SOURCES, "detection")}


@dataclass(frozen=True)
class StarterScenario:
    """The result of writing a starter scenario: its files, and what was understood.

    Attributes:
        found: the number of cases, labels and patients, or "" without a data folder
        details: the further lines of the summary
        table: the table or COCO file that was written beside the scenario, if any
        contact_sheet: the picture of some cases, if it was written
        todo: a step that the user must complete before running the scenario, or ""
        install: the command that installs missing packages for the pretrained model, or ""
        fault_list: the file that names the faulty files, if any were found
        layout: the lines with the templates and real paths, which only the terminal may show
    """

    path: Path
    found: str = ""
    details: tuple[summary.Line, ...] = ()
    table: Path | None = None
    contact_sheet: Path | None = None
    todo: str = ""
    install: str = ""
    method: str = "gossip"
    fault_list: Path | None = None
    layout: tuple[summary.Line, ...] = ()


def write_starter_scenario(
    target: str,
    data: Path | None = None,
    options: ImportOptions = _NO_OPTIONS,
    *,
    minutes: float | None = None,
    previews: bool = False,
    force: bool = False,
) -> StarterScenario:
    """Write the starter scenario, and beside it the table or COCO file of the cases.

    A classifier of the user's data starts from a pretrained backbone, which is not downloaded here.

    Args:
        target: path of the file; ".yaml" is added if it is missing
        data: folder, zip file or .npz file, or None for synthetic CT
        options: what the user states. Only the classes in `options.classes` are used.
        minutes: for masks, the training time of each twin on one CPU core. None chooses it from
            the data.
        previews: whether to write a contact sheet, which shows patients' images

    Raises:
        UsageError: E601 if a file exists already or cannot be written, E613 if its name is not
            allowed for a scenario, if the options contradict each other, or for invalid `minutes`
        DataError: E335 for an implausible result or an unaccepted loss; the errors of
            `import_folder` and the source
    """
    path = Path(target if target.endswith((".yaml", ".yml")) else f"{target}.yaml")
    if not NAME_PATTERN.fullmatch(path.stem):
        fix = "use at most 64 letters, digits, '.', '_' and '-', starting with a letter or digit"
        problem = "the file name is not a valid scenario name"
        raise UsageError(codes.INVALID_OPTIONS, problem, where=str(path)[:100], fix=fix)
    if data is None and options != _NO_OPTIONS:
        problem = "the options about the data need a folder"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="add --data")
    _check_is_free(path, force)
    if data is None:
        _check_budget(minutes, has_masks=False)
        write_text(path, read_template("starter.yaml").replace("NAME", path.stem))
        return StarterScenario(path)
    has_chosen_classes = bool(options.classes)
    keeps_all = options.classes == (summary.ALL_CLASSES,)
    options = replace(options, classes=()) if keeps_all else options
    imported = import_or_ask(data, options)
    check_patients_are_clear(imported, options)
    layout = (*describe_layout(imported, options),)
    hints = suggest_columns(imported)
    imported = keep_named_columns(imported, options)
    _check_budget(minutes, has_masks=imported.use == "volumes")
    imported = _select_classes(imported, imported.categories if keeps_all else options.classes)
    imported = add_volume_window(imported)
    case_file = name_case_file(imported, path.with_suffix(""))
    sheet = path.with_name(f"{path.stem}-cases.png") if previews else None
    for other in filter(None, (case_file if imported.rows else None, sheet)):
        _check_is_free(other, force)
    origins = list_origins(imported)
    patients = len({one.patient for one in origins})
    study = Study(path.stem, imported, choose_twins(origins), patients)
    study = replace(study, is_regression=options.task == "regression", column_hints=hints)
    if todo := _find_todo(imported, case_file):
        found = f"{format_count(len(origins), 'case')} {imported.layout}"
        starter = StarterScenario(path, found, (*summary.describe_omissions(imported),), todo=todo)
    else:
        with tempfile.TemporaryDirectory() as folder:
            trial = _Trial(Path(folder, path.name), Path(folder, case_file.name), options)
            write_cases(imported, trial.case_file, options)
            try:
                study, starter = trial.run(study, sheet, has_chosen_classes, minutes)
            except DataError as error:
                if error.where.startswith(folder):  # the user cannot open the trial's table
                    error.where = str(data)
                raise
    is_relative = not data.expanduser().is_absolute()
    text = format_scenario(study, Path(case_file.name), path.parent if is_relative else None)
    replace_cases(imported, case_file, options)
    write_text(path, text)
    extras = filter(None, ("pretrained", _EXTRAS.get(imported.use)))
    missing = [name for extra in extras for name in list_missing_packages(extra)]
    return replace(
        starter,
        path=path,
        layout=layout,
        table=case_file if imported.rows else None,
        install=format_install_command(*missing) if missing and not study.is_3d else "",
        method=study.method,
    )


@dataclass(frozen=True)
class _Trial:
    """A starter scenario and its table in a temporary folder."""

    path: Path
    case_file: Path
    options: ImportOptions

    def run(
        self, study: Study, sheet: Path | None, has_chosen_classes: bool, minutes: float | None
    ) -> tuple[Study, StarterScenario]:
        """List the cases as a run will, and return the completed study and its summary.

        Raises:
            DataError: E335 if a class or structure is never tested; the errors of the source
        """
        data = study.data
        if data.use == "volumes":
            derived = derive_settings(
                self._load(study), lambda cases: self._load(_count_patients(study, cases)), minutes
            )
            study = replace(study, derived=derived)
        scenario = self._load(study)
        source = scenario.data.source
        catalogue = list_scenario_samples(scenario, {})
        check_notes(data, self.options, catalogue.notes)
        if not has_chosen_classes:
            summary.check_structures_are_no_shades(data, catalogue)
        study = _count_patients(study, catalogue)
        shards, todo = _divide(self._load(study), catalogue, study.patients)
        details = [*summary.describe_study(data, source, catalogue, study.sites, shards)]
        details += summary.describe_omissions(data, catalogue.notes)
        untested = summary.find_untested_classes(source, catalogue, shards)
        if untested and study.patients >= MIN_PATIENTS:
            # A structure may be a stray value or file, which a given split does not vouch for.
            has_given_test = any(sample.split == "test" for sample in catalogue.samples)
            is_vouched_for = has_given_test and not source.has_masks
            if not (has_chosen_classes or is_vouched_for or source.targets or data.use == "npz"):
                raise summary.make_untested_error(source, catalogue, untested)
            details.append(("note", f"the test set has no case with {join_names(untested)}"))
        if "rounds" in study.derived:
            details.append(("training", study.derived["rounds"].reason))
        if study.sites.note:
            details.append(("note", study.sites.note))
        if sheet:
            write_contact_sheet(source, catalogue, sheet)
        found = summary.format_headline(data, source, catalogue)
        return study, StarterScenario(
            self.path, found, (*details,), None, sheet, todo, fault_list=catalogue.fault_list
        )

    def _load(self, study: Study) -> Scenario:
        write_text(self.path, format_scenario(study, self.case_file))
        return load_scenario(self.path)


def _count_patients(study: Study, catalogue: Catalogue) -> Study:
    """Return the study with the number of listed patients, which sets the number of its twins."""
    patients = len({sample.patient for sample in catalogue.samples})
    return replace(study, patients=patients, has_patients=catalogue.group != "image")


def _divide(
    scenario: Scenario, catalogue: Catalogue, patients: int
) -> tuple[Mapping[str, Shard], str]:
    """Return each twin's samples and "", or else {} and what the user must do first."""
    if todo := _ask_for_patients(patients):
        return {}, todo
    scanners = {n: scenario.build_scanner(n) for n in scenario.build_topology().names}
    try:
        scenario.task.check_data(catalogue)
        return divide_among_twins(scenario, catalogue, scanners), ""
    except DataError as error:
        return {}, str(error)


def _ask_for_patients(count: int) -> str:
    if count >= MIN_PATIENTS:
        return ""
    return f"add patients: {format_count(count, 'patient')} cannot be split and tested"


def _select_classes(data: ImportedData, classes: Sequence[str]) -> ImportedData:
    """Declare the classes or structures that the user has named, if any.

    Raises:
        UsageError: E613 for a class that no case has
    """
    if data.boxes:
        return choose_classes_and_size(data, classes)
    if not classes:
        return data
    if data.use != "volumes":
        known = sorted({row.get("label", "") for row in data.rows} - {""})
        for name in {*classes}.difference(known):
            problem = f"no case has the class {name}"
            fix = suggest_name(name, known) if known else "remove the option"
            raise UsageError(codes.INVALID_OPTIONS, problem, where="--classes", fix=fix)
        return replace(data, keys={**data.keys, "classes": [*classes]})
    # A structure can be given by its value, and can be missing from the sampled masks.
    found = data.keys.get("structures", {})
    names = [name if name in found or not name.isdigit() else f"label {name}" for name in classes]
    structures = {
        name: found.get(name) or make_pattern(name.removeprefix("label ")) for name in names
    }
    keys = {**data.keys, "structures": structures}
    if "complete" in keys or len(names) == 1:
        keys["complete"] = names
    return replace(data, keys=keys)


def _find_todo(data: ImportedData, case_file: Path) -> str:
    if data.is_unlabelled:
        return f"fill the column {data.label_column} of {case_file}, or see --labels and --files"
    if data.keys.get("structures") == {}:
        steps = (
            _ask_for_patients(len(data.rows)),
            "name the structures by --classes, because a name in only one case may be a patient's",
        )
        return "; ".join(filter(None, steps))
    return ""


def _check_budget(minutes: float | None, *, has_masks: bool) -> None:
    if minutes is not None and not (has_masks and 0 < minutes <= MAX_MINUTES):
        problem = (
            f"a time budget needs data with masks, and a value above 0 and up to {MAX_MINUTES}"
        )
        fix = "correct the value, or leave it out and edit `rounds` in the scenario"
        raise UsageError(codes.INVALID_OPTIONS, problem, where="--minutes", fix=fix)


def _check_is_free(path: Path, force: bool) -> None:
    if path.is_dir() or (path.exists() and not force):
        fix = "choose another name" + ("" if path.is_dir() else ", or --force")
        raise UsageError(
            codes.OUTPUT_EXISTS, "the output path exists already", where=str(path), fix=fix
        )
