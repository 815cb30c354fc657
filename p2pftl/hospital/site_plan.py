"""Plan the run of one site, which knows the whole topology but has only its local data."""

import copy
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

from p2pftl.core import codes
from p2pftl.core.errors import DataError, P2pftlError, ScenarioError, UsageError
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.cache_folder import SITE_CACHE
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import Catalogue, DataSource, Shard, SiteSource
from p2pftl.data.findings import DataWarning
from p2pftl.data.import_record import check_table_is_converted
from p2pftl.data.sources.by_patient import refuse_blocks
from p2pftl.hospital.holdout import get_declared_classes, list_site_samples
from p2pftl.hospital.ledger.exclusions import drop_excluded_samples
from p2pftl.hospital.live_scenario import (
    SIMULATED_KEYS,
    force_safe_settings,
    load_scenario_from_dict,
    make_scenario_summary,
)
from p2pftl.hospital.membership.consent import list_consents
from p2pftl.hospital.membership.descriptions import describe_data
from p2pftl.hospital.membership.federation_file import (
    SCENARIO_ENTRY,
    SOURCE_WEIGHTS,
    FederationFile,
)
from p2pftl.hospital.membership.site import SITE_FILE, Site, SiteTwin, open_site
from p2pftl.hospital.membership.source_model import read_source_weights
from p2pftl.hospital.privacy.cohort_checks import check_private_cohort
from p2pftl.hospital.privacy.patients import (
    drop_unidentified_studies,
    group_files_into_patients,
    needs_patient_ids,
    protects_patients,
    scope_file_names_to_twin,
)
from p2pftl.hospital.privacy.sealed_cohort import is_sealed, keep_sealed_samples
from p2pftl.hospital.privacy.sealed_files import list_sealed_input
from p2pftl.hospital.received import (
    check_models_for_pacs_results,
    list_received_studies,
    use_received_studies,
)
from p2pftl.hospital.site_split import split_patients
from p2pftl.scenario.federation import Federation, check_colour_is_declared, drop_unused_settings
from p2pftl.scenario.load import list_setting_findings
from p2pftl.scenario.parsing.conversion import convert_scenario
from p2pftl.scenario.parsing.yaml_text import parse_yaml
from p2pftl.scenario.plan import Plan, build_plan_from_federation
from p2pftl.scenario.schema import Scenario
from p2pftl.simulation.checkpoint_store import translate_disk_errors
from p2pftl.simulation.interfaces import TorchProcessRunner
from p2pftl.topology.simulated_network import SimulatedNetwork

DATA_KEYS = ("path", "manifest", "boxes", "annotations")
"""Keys of `data` that say where the files are, which each site sets for itself."""
SIMULATED_DATA_KEYS = (
    "split",
    "left_out_sites",
    "labelled_patients",
    "permuted_labels",
    "folds",
    "fold",
    "seed",
    "per_patient",
    "one_image_per_patient",
)
TERMS_FOLDER = "terms"
FEW_TEST_PATIENTS = 10
LOW_TRAINING_SHARE = 0.8  # warn if the training set is below this fraction of its expected size

ListingPurpose = Literal["run", "seal", "search"]
"""Why a twin's data are listed. Only a "run" leaves out the files that came after the seal.

A "search" finds patients to withdraw or to charge, so it skips faults instead of refusing them.
"""


@dataclass(frozen=True)
class SitePlan:
    """A site's run plans: one for each of its twins, plus a plan without data for the cloud.

    Attributes:
        twins: the plan of each twin, with that twin's data source and samples
        dataless: the plan without samples, which the cloud uses
    """

    twins: Mapping[str, Plan]
    dataless: Plan

    @cached_property
    def combined_plan(self) -> Plan:
        """The plan with the samples of all twins, for the site's report."""
        twins = self.twins.items()
        samples = [
            replace(sample, patient=f"{name} {sample.patient}")
            for name, plan in twins
            for sample in plan.catalogue.samples
        ]
        notes = [f"{name}: {note}" for name, plan in twins for note in plan.catalogue.notes]
        groups = {plan.catalogue.group for _, plan in twins}
        group = groups.pop() if len(groups) == 1 else "block"
        catalogue = replace(self.dataless.catalogue, samples=tuple(samples), notes=tuple(notes))
        return replace(
            self.dataless,
            catalogue=replace(catalogue, group=group),
            acquired_shards={name: plan.shards[name] for name, plan in twins},
        )

    def replace_samples(self, name: str, catalogue: Catalogue, shard: Shard) -> SitePlan:
        """Return a copy in which the samples of the twin `name` are replaced."""
        plan = replace(self.twins[name], catalogue=catalogue, acquired_shards={name: shard})
        return replace(self, twins={**self.twins, name: plan})


def load_site_scenario(
    values: Mapping[str, Any], path: Path, files: Mapping[str, str] | None = None, cache: str = ""
) -> Scenario:
    """Load the scenario from the federation terms, using one site's data paths.

    Args:
        path: see `load_scenario_from_dict`
        files: the site's values for DATA_KEYS, or None to load the scenario without data
        cache: the site's folder for decoded images

    Raises:
        P2pftlError: if the scenario cannot run at a site
    """
    values = {key: part for key, part in copy.deepcopy(values).items() if key not in SIMULATED_KEYS}
    data = {key: part for key, part in values["data"].items() if key not in SIMULATED_DATA_KEYS}
    # The terms store the data source's path keys as null. Without data, "." is a placeholder that
    # satisfies required keys and is never read.
    values["data"] = data | (
        dict.fromkeys(data.keys() & {*DATA_KEYS}, ".") if files is None else {**files}
    )
    values |= {"previews": False, "save_predictions": False}
    force_safe_settings(values)
    scenario = drop_unused_settings(load_scenario_from_dict(values, path))
    get_declared_classes(scenario.data.source)
    if scenario.privacy:
        refuse_blocks(data.get("block"))
    if scenario.task.needs_target_scale:
        problem = "the scenario must give the scale of the targets, as no site sees all targets"
        fix = "set task.mean and task.deviation"
        raise ScenarioError(codes.NOT_FOR_LIVE_MODE, problem, where="task", fix=fix)
    for key in scenario.task.keys_from_data:
        problem = f"task.{key} must be set: all sites need the same value, and none sees all data"
        fix = "copy the line `task` of p2pftl plan, run on your own data, into the section task"
        raise ScenarioError(codes.NOT_FOR_LIVE_MODE, problem, where=f"task.{key}", fix=fix)
    source = replace(  # type: ignore[type-var]
        scenario.data.source,
        independent_patients=scenario.privacy is not None,
        cache_folder=cache,
    )
    return replace(scenario, data=replace(scenario.data, source=source), runs_at_live_site=True)


def build_site_federation(
    scenario: Scenario,
    catalogue: Catalogue | None = None,
    shards: Mapping[str, Shard] | None = None,
) -> Federation:
    """Build a federation with the full topology but only the given samples (default: none)."""
    topology = scenario.topology.build(scenario.seed)
    classes = get_declared_classes(scenario.data.source)
    federation = Federation(
        scenario=scenario,
        simulated_network=SimulatedNetwork(topology, scenario.links, seed=scenario.seed),
        catalogue=catalogue or Catalogue((), classes, synthetic=False, unit="HU"),
        acquired_shards=shards or {},
        acquired_by={name: scenario.build_scanner(name) for name in topology.names},
        setting_findings=list_setting_findings(scenario),
    )
    return federation.check_operating_point().fit_task_to_data()


def extract_terms(file: FederationFile, site: Site, folder: Path) -> None:
    """Write a federation's scenario, code and weights into its run folder."""
    with translate_disk_errors("the terms"):
        file.extract_files(folder / TERMS_FOLDER)
        if file.terms.source:
            weights = read_source_weights(site, file.terms.source)
            write_atomically(folder / TERMS_FOLDER / SOURCE_WEIGHTS, weights)


def read_site_data(file: FederationFile, site: Site, folder: Path) -> dict[str, Federation]:
    """Load the federation's scenario, then list and split the data of each local twin.

    This runs any Python code bundled in the federation file.

    Args:
        folder: the site's folder for this federation

    Returns:
        One `Federation` per twin name, and a `Federation` without data under the key "".

    Raises:
        P2pftlError: if the terms or the data cannot be used
    """
    extract_terms(file, site, folder)
    path = folder / TERMS_FOLDER / SCENARIO_ENTRY
    values = file.scenario.value
    values = values | {"compute": values["compute"] | {"device": site.config.device}}
    federations = {"": build_site_federation(load_site_scenario(values, path))}
    # Verify the description that the operator consented to before reading any data.
    if describe_data(federations[""]) != file.terms.outline.data:
        problem = (
            "the scenario uses a data source that differs from the one in the signed federation"
            " terms"
        )
        fix = "do not use this file"
        raise UsageError(codes.INVALID_FEDERATION, problem, where=str(file.path), fix=fix)
    for name in site.config.twins:
        try:
            federations[name] = load_twin_data(values, path, site, name, keep=True)
        except P2pftlError as error:
            raise type(error)(
                error.code,
                error.problem,
                where=f"{name}: {error.where}".rstrip(": "),
                fix=error.fix,
            ) from None
    return federations


def plan_site(
    file: FederationFile,
    federations: Mapping[str, Federation],
    run_with_torch: TorchProcessRunner,
) -> SitePlan:
    """Build a site's run plans, and check that they match the agreed federation terms.

    Raises:
        P2pftlError: E641 if the scenario differs from the outline shown to the operator
    """
    dataless = build_plan_from_federation(federations[""], run_with_torch)
    if make_scenario_summary(dataless) != file.terms.outline:
        problem = "the scenario's network, partners or timing differ from the federation terms"
        fix = "check that all sites have the organiser's versions of torch and of the networks"
        raise UsageError(codes.INVALID_FEDERATION, problem, where=str(file.path), fix=fix)
    twins = {
        name: replace(
            dataless, scenario=one.scenario, catalogue=one.catalogue, acquired_shards=one.shards
        )
        for name, one in federations.items()
        if name
    }
    return SitePlan(twins, dataless)


def locate_data(twin: SiteTwin, data: Mapping[str, object]) -> dict[str, str]:
    """Return a twin's data paths by key, or raise E640 for a key that the data source lacks."""
    files = {key: value for key, value in asdict(twin).items() if key in DATA_KEYS and value}
    for key in files.keys() - data.keys():
        problem = f"the federation's data source has no key {key}"
        raise UsageError(codes.INVALID_SITE, problem, where=SITE_FILE, fix="remove the key")
    if "manifest" in files and "path" in data:  # by default, images are in the manifest's folder
        files.setdefault("path", str(Path(files["manifest"]).parent))
    return files


def reload_twin_data(run: Path, name: str) -> Federation:
    """Reload a twin's data for an existing run folder, without modifying the site's files.

    Raises:
        P2pftlError: if the site or its data cannot be read, E640 if it no longer has this twin
    """
    site = open_site(run.absolute().parent)
    keys = {one.terms.folder_name: one.terms.experiment_key for one in list_consents(site)}
    site = replace(site, experiment=keys.get(run.absolute().name, ""))
    path = run / TERMS_FOLDER / SCENARIO_ENTRY
    if name not in site.config.twins or not path.is_file():
        problem = f"the site has no federation terms or no data for the twin {name}"
        fix = "use p2pftl predict --explain"
        raise UsageError(codes.INVALID_SITE, problem, where=str(run), fix=fix)
    return load_twin_data(*read_extracted_terms(run), site, name, keep=False)


def reload_data_source(run: Path) -> DataSource:
    """Load the data source settings, without data, from the terms stored in a run folder.

    Raises:
        P2pftlError: E640 if the folder contains no terms, or any error of `load_site_scenario`
    """
    return load_site_scenario(*read_extracted_terms(run)).data.source


def read_extracted_terms(run: Path) -> tuple[dict[str, Any], Path]:
    """Return the values and the path of the scenario in a run folder, or raise E640."""
    path = run / TERMS_FOLDER / SCENARIO_ENTRY
    if not path.is_file():
        problem = "the federation is not set up yet"
        fix = "run p2pftl site check NAME.federation"
        raise UsageError(codes.INVALID_SITE, problem, where=str(run), fix=fix)
    document = parse_yaml(path.read_text(encoding="utf-8"), str(path))
    return convert_scenario(document).value, path


def load_twin_data(
    values: Mapping[str, Any],
    path: Path,
    site: Site,
    name: str,
    *,
    keep: bool,
    purpose: ListingPurpose = "run",
) -> Federation:
    """List one twin's samples and split them by patient, saving the split if `keep` is set."""
    twin = site.config.twins[name]
    cache = str(site.folder.absolute() / SITE_CACHE)
    if twin.learns_from_scanner:
        scenario = use_received_studies(load_site_scenario(values, path), site, name)
        studies = list_received_studies(scenario, site, name, keep=keep)
        return build_site_federation(scenario, studies.catalogue, {name: studies.shard})
    if twin.files_per_patient and values["data"].get("use") == "images":
        # The site's files_per_patient takes precedence over the organiser's grouping.
        values = {**values, "data": values["data"] | {"block": None}}
    scenario = load_site_scenario(values, path, locate_data(twin, values["data"]), cache)
    if scenario.privacy:
        refuse_blocks(twin.files_per_patient, f"{SITE_FILE}: twins.{name}.files_per_patient")
    if twin.scanner:
        check_models_for_pacs_results(scenario, site)
    # After the seal, one patient's new file must not stop the release of the others.
    may_refuse = purpose == "seal" or (purpose == "run" and not is_sealed(site, name))
    source = scenario.data.source
    if not may_refuse and hasattr(source, "broken"):
        source = replace(source, broken="skip")  # type: ignore[type-var]
    if not may_refuse and isinstance(source, SiteSource):  # a withdrawal must always work
        source = replace(source, needs_current_table=False)
    catalogue = _list_folder(source, scenario.seed, site, name, purpose)
    if needs_patient_ids(site, name, scenario):
        catalogue = drop_unidentified_studies(catalogue, name)
    if may_refuse:
        check_colour_is_declared(scenario, catalogue)
    names_patients = catalogue.group == "patient"
    if twin.files_per_patient and catalogue.group == "image":
        catalogue = group_files_into_patients(catalogue, twin.files_per_patient)
    scenario.task.check_data(catalogue)
    if scenario.privacy and may_refuse:
        check_private_cohort(site, scenario, catalogue)
    shard = split_patients(site, scenario, catalogue, keep=keep)
    if not names_patients:
        catalogue = scope_file_names_to_twin(catalogue, name)
    catalogue, shard = _drop_withdrawn_files(site, scenario, catalogue, shard)
    if purpose == "run":
        catalogue, shard = keep_sealed_samples(site, name, catalogue, shard)
    if purpose != "search" and len(shard.train) > twin.max_samples:
        problem = (
            f"the twin has {len(shard.train):,} training images,"
            f" but the site card allows {twin.max_samples:,}"
        )
        fix = "raise max_samples in site.yaml, and send a new card (p2pftl site renew --keep-keys)"
        raise UsageError(codes.INVALID_SITE, problem, fix=fix)
    notes = [
        str(DataWarning(codes.TOO_FEW_PATIENTS, one))
        for one in _list_split_warnings(scenario, catalogue, shard)
    ]
    catalogue = replace(catalogue, notes=(*catalogue.notes, *notes))
    return build_site_federation(scenario, catalogue, {name: shard})


def _list_folder(
    source: DataSource, seed: int, site: Site, name: str, purpose: ListingPurpose
) -> Catalogue:
    """List a twin's samples so that no file or line from after the seal hides a sealed patient."""
    if purpose == "seal" or not is_sealed(site, name):
        return list_site_samples(source, seed)
    if purpose == "run":
        twin = site.config.twins[name]
        for table in filter(None, (twin.manifest, twin.annotations)):
            check_table_is_converted(
                table
            )  # a seal does not turn guessed patients into stated ones
        return list_sealed_input(source, seed, site, name)
    try:
        complete = list_site_samples(source, seed)
    except DataError:
        return list_sealed_input(source, seed, site, name)
    with suppress(DataError):  # none of the sealed input is left
        sealed = list_sealed_input(source, seed, site, name)
        if not {*sealed.identities} <= {*complete.identities}:
            return sealed
    return complete


def _drop_withdrawn_files(
    site: Site, scenario: Scenario, catalogue: Catalogue, shard: Shard
) -> tuple[Catalogue, Shard]:
    """Leave out withdrawn samples, and delete the pixels that were cached to recognise them."""
    source = scenario.data.source
    by_image = not protects_patients(scenario, catalogue)
    kept, shard = drop_excluded_samples(site, catalogue, shard, by_image=by_image)
    if files := {one.file for one in catalogue.samples} - {one.file for one in kept.samples}:
        assert isinstance(source, SiteSource)
        source.open_cache().delete_entries(files)
    return kept, shard


def _list_split_warnings(scenario: Scenario, catalogue: Catalogue, shard: Shard) -> Iterator[str]:
    """Yield warnings about a small test set or an unexpectedly small training set."""
    tested = len({sample.patient for sample in shard.test})
    if not tested:
        yield f"no test {catalogue.group}s: the model cannot be scored at this site"
    elif tested < FEW_TEST_PATIENTS:
        count = format_count(tested, f"test {catalogue.group}")
        yield f"only {count}: the test scores are very uncertain"
    data = scenario.data
    total = len(catalogue.samples)
    expected = (1 - data.test) * (1 - data.validation) * total
    is_drawn = not any(sample.split for sample in catalogue.samples)
    if is_drawn and len(shard.train) < LOW_TRAINING_SHARE * expected:
        yield (
            f"trains on only {len(shard.train):,} of {total:,} images, not about {expected:,.0f}:"
            " each patient is assigned to a split at random, and never moved"
        )
