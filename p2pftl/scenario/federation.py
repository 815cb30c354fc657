"""Build the federation of a scenario: participants, topology and data split, without a model."""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Self

from p2pftl.core import codes
from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.core.events.facts import SourceTaskInfo
from p2pftl.core.findings import Finding
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.resources import Gpu
from p2pftl.core.utils.rng import derive_seed, make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.bags import Rows, Unit, group_rows
from p2pftl.data.cohort import Catalogue, Cohort, ProgressCallback, Sample, Shard
from p2pftl.data.findings import DataWarning
from p2pftl.data.holdout.partition_table import PartitionTable, format_partition
from p2pftl.data.sources.domains import Domains
from p2pftl.data.sources.profiles import (
    PROFILED_TWINS,
    DataProfile,
    average_histograms,
    count_patients,
    measure_histograms,
)
from p2pftl.data.split import ScannerSplit
from p2pftl.learning.algorithms.drift_correction import DriftCorrection
from p2pftl.learning.algorithms.interfaces import LocalAlgorithm
from p2pftl.learning.distillation.extension import extend_transfer, has_extra_parameters
from p2pftl.learning.tasks.interfaces import DataShape
from p2pftl.learning.thresholds import DEFAULT_THRESHOLD, ThresholdRule, find_positive_class
from p2pftl.learning.transfer import Transfer
from p2pftl.policies.attacks.interfaces import Attack, list_attackers
from p2pftl.policies.attacks.script import check_backdoor_target
from p2pftl.policies.partners import NoPartners
from p2pftl.scanner.simulator.section import check_devices
from p2pftl.scenario.load import list_setting_findings
from p2pftl.scenario.loaders import adopt_loaders
from p2pftl.scenario.pretraining import measure_backbone_bytes, pin_pretrained_model
from p2pftl.scenario.process_packing import (
    ProcessAssignment,
    assign_participants_to_processes,
    order_by_neighbours,
)
from p2pftl.scenario.public_images import fit_to_public_images
from p2pftl.scenario.rescans import check_incident_rescans, rescan_shards
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.shards import (
    declare_images_as_patients,
    divide_among_twins,
    list_scenario_samples,
)
from p2pftl.topology.device_incidents import convert_to_seconds
from p2pftl.topology.graph import CLOUD, Topology, build_static_topology
from p2pftl.topology.incidents import draw_absences
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.topology.timeline import locate_incidents
from p2pftl.twin.client_sampling import ClientSampling, count_sampled_twins
from p2pftl.twin.messaging import find_round_partners
from p2pftl.twin.settings import PANEL_SIZE, ProtocolSettings

POOLED_TWIN = "pool"
SAMPLED_ROUNDS = 16
MIN_PANEL_CASES = 1000  # test cases, which measure an accuracy to within 3 points
# Maximum number of images from which a task derives its settings.
MAX_EXAMPLES = 1000
MAX_SYNTHETIC_EXAMPLES = 32  # lower, because synthetic images must be rendered first


@dataclass(frozen=True, kw_only=True)
class Federation:
    """Participants of a run, their simulated network and their data shards.

    Attributes:
        scenario: the scenario, without settings that the run does not use
        acquired_shards: the samples that each twin acquired. A live site has only its local twins.
        acquired_by: the scanner settings of each twin
        left_out_shards: test samples of the held-out sites, by site name
        tested_site: the site that cross-validation holds out as the common test set, or ""
        source_facts: results of the source task, empty if the scenario has no source task
        rescan_notes: which stored images are rescanned, and which scan settings have no effect
        setting_findings: findings about the settings as written, including the unused ones
    """

    scenario: Scenario
    simulated_network: SimulatedNetwork
    catalogue: Catalogue
    acquired_shards: Mapping[str, Shard]
    acquired_by: Mapping[str, AcquisitionSettings]
    left_out_shards: Mapping[str, Shard] = field(default_factory=dict)
    tested_site: str = ""
    source_facts: SourceTaskInfo = field(default_factory=SourceTaskInfo)
    rescan_notes: tuple[str, ...] = ()
    setting_findings: Sequence[Finding] = ()

    def check_operating_point(self) -> Self:
        """Validate the positive class and threshold settings in `evaluate`, and return self.

        Raises:
            ScenarioError: E118 or E128 if the settings do not fit the classes of the data
        """
        inapplicable_keys = []
        if not self.positive_class:
            inapplicable_keys.append("positive_class")
        if not self.threshold_rule:
            inapplicable_keys += ["threshold", "sensitivity"]
        for key in inapplicable_keys:
            if getattr(self.scenario.evaluate, key) is not None:
                problem = f"{key} requires a classifier with two classes that all twins share"
                raise ScenarioError(
                    codes.CONFLICTING_SETTINGS, problem, where=f"evaluate.{key}", fix="leave it out"
                )
        return self

    def fit_task_to_data(self) -> Self:
        """Return a copy of the federation whose task settings are fitted to the training data."""
        task = self.scenario.task.fit_to_data(self.scenario.data.source.size, self._read_examples)
        return replace(self, scenario=replace(self.scenario, task=task))

    def _read_examples(self) -> Cohort:
        """Read an evenly spaced sample of the training images whose label is not 0.

        If every label is 0, only the first image is read.
        """
        source = self.scenario.data.source
        shards = self.acquired_shards
        found = [(name, sample) for name, shard in shards.items() for sample in shard.train]
        found = [(name, sample) for name, sample in found if sample.label] or found[:1]
        limit = MAX_SYNTHETIC_EXAMPLES if self.catalogue.synthetic else MAX_EXAMPLES
        step = math.ceil(len(found) / limit)
        # Sample each label separately, so that no rare class is missed.
        groups = group_rows(sample.label for _, sample in found)
        found = [found[row] for rows in groups for row in rows[::step]]
        shards = {twin: Shard(tuple(s for n, s in found if n == twin), (), ()) for twin in shards}
        shards = source.prepare(shards, self.acquired_by, self.scenario.data_seed, lambda *_: None)
        return source.read([sample for shard in shards.values() for sample in shard.train])

    @property
    def topology(self) -> Topology:
        return self.simulated_network.topology

    @property
    def names(self) -> tuple[str, ...]:
        return (*self.topology.names, CLOUD) if self.scenario.cloud else self.topology.names

    @cached_property
    def shards(self) -> Mapping[str, Shard]:
        """The training, validation and test samples of each twin.

        Each twin has the samples that it acquired. In a pooled run, one twin has all samples.
        """
        if not self.scenario.pooled:
            return self.acquired_shards
        pooled = [
            shard for name, shard in self.acquired_shards.items() if name not in self.held_out_twins
        ]
        train = tuple(sample for shard in pooled for sample in shard.train)
        validation = tuple(sample for shard in pooled for sample in shard.validation)
        test = self.test_samples
        return {POOLED_TWIN: Shard(train, validation, test, () if self.tested_site else test)}

    @cached_property
    def scanners(self) -> Mapping[str, AcquisitionSettings]:
        """The scanner settings of each twin.

        The single twin of a pooled run is as fast as all scanners together.
        """
        if not self.scenario.pooled:
            return self.acquired_by
        speed = sum(scanner.speed for scanner in self.acquired_by.values())
        return {POOLED_TWIN: AcquisitionSettings(speed=speed)}

    @property
    def test_samples(self) -> tuple[Sample, ...]:
        """The common test set, or all twins' test samples together if there is no common set."""
        tests = [shard.test for shard in self.acquired_shards.values()]
        if not (self.catalogue.classes_by_twin or self.scenario.runs_at_live_site):
            return tests[0]
        return tuple(sample for test in tests for sample in test)

    @property
    def test_cases(self) -> Sequence[Sample]:
        """The test samples to score. Images that are labelled together count as one sample.

        At a live site, each twin numbers its bags separately, so they are grouped per twin.
        """
        if not self.scenario.runs_at_live_site:
            return self.list_cases(self.test_samples)
        return [
            one for shard in self.acquired_shards.values() for one in self.list_cases(shard.test)
        ]

    @property
    def left_out_samples(self) -> tuple[Sample, ...]:
        """The test samples of the sites that are held out from training."""
        return tuple(sample for shard in self.left_out_shards.values() for sample in shard.test)

    def tabulate_partition(self) -> str:
        """Return the twin and split of every image as CSV. Call this before `prepare_data`."""
        shards = {**self.acquired_shards, **self.left_out_shards}
        if self.tested_site:
            shards[self.tested_site] = Shard((), (), self.test_samples, self.test_samples)
        return format_partition(self.catalogue, shards)

    @property
    def data_notes(self) -> tuple[str, ...]:
        """Warnings from reading and splitting the data."""
        return (
            *self.catalogue.notes,
            *self._note_unused_images(),
            *self._note_foreign_test_images(),
            *self.rescan_notes,
        )

    def _note_foreign_test_images(self) -> Iterator[str]:
        """Yield a warning if the data's own test set does not come from the training sites."""
        tested, trained = self._count_given_test_images()
        if foreign := sum(tested[site] for site in tested.keys() - trained - {""}):
            yield (
                f"{codes.SCANNER_MISMATCH} {foreign} of {tested.total()} test images are from no"
                " training site, but count in the results of those sites; to score them apart,"
                " name their site in data.left_out_sites"
            )

    def choose_lead(self) -> Self:
        """Score every model on the whole test set, if the data's own leaves out a training site."""
        scenario = self.scenario
        tested, trained = self._count_given_test_images()
        if scenario.evaluate.lead != "auto" or not (tested and trained - tested.keys()):
            return self
        evaluate = replace(scenario.evaluate, lead="all")
        return replace(self, scenario=replace(scenario, evaluate=evaluate))

    def _count_given_test_images(self) -> tuple[Counter[str], set[str]]:
        """Count each real site's images in the data's own test set, and name the training sites."""
        if not self._has_real_sites or self.scenario.data.folds:
            return Counter(), set()
        left_out = {one for shard in self.left_out_shards.values() for one in shard.test}
        samples = [one for one in self.catalogue.samples if one not in left_out]
        tested = Counter(one.site or one.scanner for one in samples if one.split == "test")
        return tested, {one.site or one.scanner for one in samples if one.split != "test"}

    def _note_unused_images(self) -> Iterator[str]:
        """Yield a warning about images that the split assigned to no twin."""
        catalogue = self.catalogue
        shards = (*self.acquired_shards.values(), *self.left_out_shards.values())
        total = len(catalogue.samples)
        lost = total - sum(len(s.train) + len(s.validation) + len(s.own_test) for s in shards)
        lost -= len(self.test_samples) if self.tested_site else 0
        if not (lost and self._has_real_sites) or catalogue.classes_by_twin:
            return
        problem = (
            "left out: their patient belongs to the twin of another scanner; if these are"
            " different people, give them different patient ids"
        )
        yield str(DataWarning(codes.PATIENT_IDENTITY, problem, lost, total, "images"))

    @property
    def held_out_twins(self) -> frozenset[str]:
        """Names of the twins whose images are used only for tests."""
        source = self.scenario.data.source
        twins = tuple(self.acquired_shards)
        if not isinstance(source, Domains):
            return frozenset()
        return frozenset(name for name in twins if source.is_left_out(name, twins))

    @cached_property
    def settings(self) -> ProtocolSettings:
        """The protocol settings that all participants of the run share."""
        scenario = self.scenario
        cloud = self.scenario.cloud
        studies = scenario.arrivals.keep if scenario.arrivals else 1  # of each patient
        sampling = self._plan_sampling()
        strategy = cloud.coordinator if cloud else None
        return ProtocolSettings(
            run=f"{scenario.name}-{derive_seed(scenario.seed, 'run', scenario.name, bits=32):08x}",
            seed=scenario.seed,
            rounds=scenario.rounds,
            everyone=self.topology.names,
            aggregator=scenario.aggregator,
            codec=scenario.codec,
            mixing=scenario.mixing,
            pace=scenario.pace,
            partners=scenario.partners,
            knowledge=scenario.knowledge,
            update_filter=scenario.update_filter and not scenario.secure_aggregation,
            has_strict_filter=scenario.has_robust_rule,
            checked_twins=_list_checked_twins(scenario, self.topology.names),
            cloud=cloud.build_settings() if cloud else None,
            evaluate=scenario.evaluate.every,
            seconds_per_sample=scenario.training.seconds_per_sample,
            save_predictions=self._saves_predictions(),
            metrics=scenario.all_metrics,
            # Choosing the best model would use validation patients, whom DP-SGD does not protect.
            keep_best=scenario.models != "none" and not scenario.uses_dp_sgd,
            fine_tune=scenario.fine_tune,
            duration=scenario.duration,
            secure_aggregation=scenario.secure_aggregation,
            exchange=scenario.exchange,
            algorithms=tuple(_list_algorithms(scenario)),
            round_seconds=scenario.live.round_seconds,
            max_samples={name: studies * len(shard.train) for name, shard in self.shards.items()},
            sampling=sampling,
            panel=self._draw_panel(),
            panel_sites=self._draw_panel_sites(),
            can_stop_early=scenario.stop is not None,
            threads=scenario.compute.threads,
            observes_models=bool({"consensus", "average"} & {*scenario.evaluate.measure}),
            absent_rounds=self.simulated_network.list_absent_rounds(),
            cloud_overrules_gossip=bool(
                strategy and (strategy.robust_rule or strategy.forms_clusters)
            ),
            has_forged_headers=any(
                type(one.attack).forge_header is not Attack.forge_header for one in scenario.attacks
            ),
        )

    @cached_property
    def typical_receivers(self) -> list[dict[str, tuple[str, ...]]]:
        """The receivers of each twin in some rounds, whatever the length of the run."""
        topology = self.topology
        settings = replace(self.settings, rounds=SAMPLED_ROUNDS, fine_tune=0)
        rounds = 1 if topology.static and settings.partners.is_fixed else SAMPLED_ROUNDS
        return [
            {name: find_round_partners(topology, settings, name, k)[0] for name in topology.names}
            for k in range(rounds)
        ]

    def _draw_panel(self) -> frozenset[str] | None:
        """Draw the twins that are tested before the last round, or return None for all.

        The common test set grows with the twins, so testing them all grows with their square.
        """
        has_own_tests = self.catalogue.classes_by_twin or self.scenario.runs_at_live_site
        if has_own_tests or len(self.topology.names) <= PANEL_SIZE:
            return None
        honest = sorted({*self.topology.names} - {*list_attackers(self.scenario.attacks)})
        order = make_generator(self.scenario.seed, "panel").permutation(honest)
        return frozenset(order[:PANEL_SIZE].tolist())

    def _draw_panel_sites(self) -> tuple[str, ...]:
        """Draw the sites whose test data draw the curves, or return () for the whole test set.

        Sites are drawn until there are `PANEL_SIZE` of them, with `MIN_PANEL_CASES` test cases. A
        panel is used only if it halves the work, and never for a test set that belongs to no site.
        """
        tests = {name: shard.own_test for name, shard in self.shards.items() if shard.own_test}
        if len(tests) < 2 * PANEL_SIZE or self._draw_panel() is None or not self.twins_are_sites:
            return ()
        if any(one.split == "test" and not (one.site or one.scanner) for one in self.test_samples):
            return ()
        order = make_generator(self.scenario.seed, "panel sites").permutation(sorted(tests))
        sites: list[str] = []
        cases = 0
        for site in order.tolist():
            if len(sites) >= PANEL_SIZE and cases >= MIN_PANEL_CASES:
                break
            sites.append(site)
            cases += len(self.list_cases(tests[site]))
        return tuple(sorted(sites)) if 2 * cases <= len(self.test_cases) else ()

    def _plan_sampling(self) -> ClientSampling | None:
        """Return the server's sampling of twins, or None if all take part.

        Raises:
            ScenarioError: E128 if a sample is too small for secure aggregation
        """
        cloud = self.scenario.cloud
        if cloud is None or cloud.fraction == 1:
            return None
        candidates = tuple(sorted({*self.topology.names} - self.held_out_twins))
        count = count_sampled_twins(cloud.fraction, len(candidates))
        secure = self.scenario.secure_aggregation
        if secure and count < secure.k:
            raise ScenarioError(
                codes.CONFLICTING_SETTINGS,
                f"a secure sum needs {secure.k} sites, but the server samples only {count}",
                where="cloud.fraction",
                fix="raise cloud.fraction, or lower secure_aggregation.k",
            )
        return ClientSampling(candidates, count, cloud.every, self.scenario.seed)

    @property
    def transfer(self) -> Transfer:
        """The transfer policy, which selects the parameters that a twin trains and shares."""
        return extend_transfer(self.scenario.transfer, self.scenario.learner_extension)

    def assign_worker_processes(self, cores: int, gpus: Sequence[Gpu] = ()) -> ProcessAssignment:
        """Assign the twins and the cloud to worker processes.

        A crash ends a whole process. So the cloud and every twin with a scripted crash each get a
        separate process.

        Args:
            gpus: the cards that are available to the run
        """
        separate = [
            name for name in self.names if name == CLOUD or self.simulated_network.crashes(name)
        ]
        speeds = {
            name: self.scanners[name].speed
            for name in order_by_neighbours(self.topology)
            if name not in set(separate)
        }
        scenario = self.scenario
        size = measure_backbone_bytes(scenario)
        if scenario.compute.device == "cpu":
            gpus = ()
        return assign_participants_to_processes(
            speeds, separate, scenario.twins_per_actor, cores, size, gpus
        )

    def prepare_data(self, progress: ProgressCallback = lambda *_: None) -> Self:
        """Create the files that the data source needs.

        Args:
            progress: called with the number of finished images and their total

        Raises:
            P2pftlError: the data cannot be used as the scenario specifies
        """
        with track_activity("preparing studies") as activity:

            def report_progress(done: int, total: int) -> None:
                activity.update(done, total)
                progress(done, total)

            return self._prepare_shards(report_progress)

    def _prepare_shards(self, progress: ProgressCallback) -> Self:
        scenario = self.scenario
        source = self.scenario.data.source
        shards = dict(self.acquired_shards)
        scanners = dict(self.acquired_by)
        if site := self.tested_site:  # the held-out site's scanner acquires the test images
            shards[site] = Shard((), (), self.test_samples, self.test_samples)
            scanners[site] = scenario.build_scanner(site)
        shards = source.prepare(shards, scanners, scenario.data_seed, progress)
        shards.pop(site, None)
        left_out_shards = self.left_out_shards
        if left_out_shards:
            left_out_by = {site: scenario.build_scanner(site) for site in left_out_shards}
            left_out_shards = source.prepare(
                left_out_shards, {**self.acquired_by, **left_out_by}, scenario.data_seed, progress
            )
        return replace(self, acquired_shards=shards, left_out_shards=left_out_shards)

    @property
    def data_shape(self) -> DataShape:
        """The classes, image size, model and transfer policy from which the network is built."""
        scenario = self.scenario
        size = scenario.data.source.size
        classes = self.catalogue.classes
        return DataShape(classes, size, scenario.model, scenario.transfer)

    def _saves_predictions(self) -> bool:
        """Return whether to record the predictions for each test image.

        By default, predictions are saved only for synthetic data and for cross-validation. They are
        never saved unless all twins have the same test images and classes.
        """
        wanted = self.scenario.save_predictions
        if wanted is None:
            wanted = self.catalogue.synthetic or bool(self.scenario.data.folds)
        task = self.scenario.task
        return wanted and self._has_common_classes and (task.is_classifier or task.is_detector)

    @property
    def _has_common_classes(self) -> bool:
        return not (self.catalogue.classes_by_twin or self.scenario.data.permuted_labels)

    @property
    def last_round(self) -> int:
        return self.scenario.rounds - 1

    @property
    def has_common_classifier(self) -> bool:
        """Whether all twins classify images into the same classes."""
        return self.scenario.task.is_classifier and self._has_common_classes

    @property
    def collects_predictions(self) -> bool:
        """Whether each twin's test predictions are collected at the end of the run."""
        return self.has_common_classifier or self.scenario.task.answer_kind == "boxes"

    @property
    def positive_class(self) -> tuple[int, bool] | None:
        """The positive class (see `find_positive_class`), or None unless the task is binary."""
        if not self.has_common_classifier or len(self.catalogue.classes) != 2:
            return None
        return find_positive_class(self.catalogue.classes, self.scenario.evaluate.positive_class)

    @property
    def label_unit(self) -> Unit:
        """What one label describes: a single image, or a group of images such as a study."""
        is_pooled = self.scenario.choose_pooling(self.catalogue.classes) is not None
        return self.catalogue.label_unit if is_pooled else "image"

    @property
    def compares_pooling(self) -> bool:
        """Whether cross-validation chooses between the mean over a study and its key slices."""
        knowledge = self.scenario.knowledge
        if not (knowledge and knowledge.compares_pooling) or self.catalogue.label_unit == "image":
            return False
        pooling = self.scenario.choose_pooling(self.catalogue.classes)
        return pooling is not None and pooling.share < 1

    def list_cases(self, samples: Sequence[Sample]) -> Sequence[Sample]:
        """Return the samples to score, keeping one of each group of images labelled together."""
        if self.label_unit == "image":
            return samples
        return [samples[rows[0]] for rows in self.group_cases(samples)]

    @staticmethod
    def group_cases(samples: Sequence[Sample]) -> Sequence[Rows]:
        """Group the indices of images that are labelled together, such as those of one study."""
        return group_rows((s.patient, s.place.bag) if s.place else k for k, s in enumerate(samples))

    @cached_property
    def _has_real_sites(self) -> bool:
        # Cached, because checking a protocol for each of many images is slow.
        return isinstance(self.scenario.data.split, ScannerSplit)

    @property
    def twins_are_sites(self) -> bool:
        """Whether each twin stands for a site with its own population, and not for a random part.

        A twin with its own simulated scanner counts as a site, unless the classes were dealt out
        unequally. Its test patients would then reward a model that knows only its own classes.
        """
        split = self.scenario.data.split
        if self._has_real_sites or self.tested_site:
            return True
        if isinstance(split, PartitionTable):
            shards = self.acquired_shards.values()
            origins = [{(one.site, one.scanner) for one in shard.train} for shard in shards]
            if sum(map(len, origins)) == len(set().union(*origins)):
                return True
        first, *others = (replace(scanner, speed=1.0) for scanner in self.acquired_by.values())
        is_simulated = self.catalogue.synthetic or self._has_rescans
        return is_simulated and any(one != first for one in others) and not split.needs_classes

    @cached_property
    def _has_rescans(self) -> bool:
        return any(one.rescan for shard in self.acquired_shards.values() for one in shard.train)

    def find_source_site(self, twin: str, sample: Sample) -> str:
        """Return the site or scanner that an image comes from, or "" if it is unknown."""
        if self._has_real_sites:
            return twin
        if self.catalogue.synthetic:  # twins without settings have equal scanners
            return twin if twin in self.scenario.twins else "other twins"
        if sample.rescan:
            return twin
        return sample.site or sample.scanner or ("other twins" if self._has_rescans else "")

    def count_labels_by_origin(self) -> dict[str, list[int]]:
        """Count the cases of each class per site or scanner.

        The result is empty unless all twins classify into the same classes.
        """
        counts: dict[str, list[int]] = {}
        if not self.has_common_classifier:
            return counts
        for twin, shard in self.acquired_shards.items():
            for case in self.list_cases((*shard.train, *shard.validation, *shard.own_test)):
                origin = self.find_source_site(twin, case)
                counts.setdefault(origin, [0] * len(self.catalogue.classes))[case.label] += 1
        return counts

    @property
    def threshold_rule(self) -> ThresholdRule | None:
        """The rule for the decision threshold of a binary classifier or detector, else None."""
        section = self.scenario.evaluate
        if self.positive_class is None and self.scenario.task.answer_kind != "boxes":
            return None
        # DP-SGD does not protect validation patients, so they must not determine the threshold.
        threshold = section.threshold or (DEFAULT_THRESHOLD if self.scenario.uses_dp_sgd else None)
        positive = self.positive_class[0] if self.positive_class else 1
        return ThresholdRule(positive, threshold, section.sensitivity)


def _list_algorithms(scenario: Scenario) -> Iterator[LocalAlgorithm]:
    if scenario.algorithm:
        yield scenario.algorithm
    if scenario.training.drift_correction:
        yield DriftCorrection(scenario.training.drift_correction)


@track_activity("reading the data")
def build_federation(scenario: Scenario) -> Federation:
    """List the studies of a scenario and distribute them to its twins.

    A pretrained model is downloaded if it is not cached. Otherwise this function is fast, because
    it only prepares the few images from which the task derives its settings.

    Raises:
        ScenarioError: the scenario cannot run as written
        TopologyError: the topology cannot be built
        DataError: the data cannot be used
    """
    setting_findings = list_setting_findings(scenario)
    scenario = drop_unused_settings(pin_pretrained_model(scenario))
    data = scenario.data
    cloud = scenario.cloud
    topology = scenario.build_topology()
    scanners = {name: scenario.build_scanner(name) for name in topology.names}
    # List the data, and run the checks that depend on it.
    catalogue = list_scenario_samples(scenario, scanners)
    scenario = _adopt_detected_colour(data.source.adopt_catalogue(scenario, catalogue), catalogue)
    scenario = _choose_randomness(scenario, catalogue)
    scenario.task.check_data(catalogue)
    if policy := scenario.public_predictions:
        fitted = fit_to_public_images(policy, scenario.data.source, catalogue)
        scenario = replace(scenario, knowledge=fitted)
    check_backdoor_target(scenario, catalogue.classes)
    scripted = convert_to_seconds(scenario.incidents, scenario.seconds_per_day)
    check_devices(scenario, scripted, catalogue, scanners)
    incidents = tuple(one for _, one in locate_incidents(scripted, cloud=cloud is not None))
    incidents = draw_absences(incidents, topology.names, scenario.seed)
    shards = divide_among_twins(scenario, catalogue, scanners)
    if data.one_image_per_patient:  # only now, since a private split needs real IDs for patients
        catalogue = declare_images_as_patients(catalogue)
    # In cross-validation by site, the tested site does not take part in training.
    tested_site = data.test_fold.find_held_out_site(topology.names) if data.test_fold else ""
    if tested_site:
        topology = topology.without(tested_site)
        incidents = tuple(one for one in incidents if tested_site not in one.participants())
        del scanners[tested_site]
    rescan_notes: list[str] = []
    if not catalogue.synthetic:
        shards, rescan_notes = rescan_shards(scenario, shards, tested_site)
        rescan_notes += check_incident_rescans(scenario, scripted, shards)
    left_out_shards = {site: shards.pop(site) for site in data.left_out_sites}
    for k, name in enumerate(scenario.evaluate.subgroups):
        if not any(one.subgroups and one.subgroups[k] for one in catalogue.samples):
            problem = f"the data have no table with values in a column {name}"
            fix = "add the column to the table that data.manifest names"
            raise DataError(codes.INVALID_MANIFEST, problem, where="evaluate.subgroups", fix=fix)
    scenario = adopt_loaders(scenario, shards)
    if scenario.stop and not any(shard.validation for shard in shards.values()):
        raise DataError(
            codes.TOO_FEW_PATIENTS,
            "no twin has validation images, which `stop` needs to decide on early stopping",
            fix="raise data.validation, give the twins more patients, or leave `stop` out",
        )
    if scenario.pooled:
        topology = build_static_topology("pooled", (POOLED_TWIN,), ())
    links = (cloud.links or scenario.links) if cloud else None
    federation = Federation(
        scenario=scenario,
        simulated_network=SimulatedNetwork(
            topology,
            scenario.links,
            tuple(one for one in incidents if not one.is_by_round),
            links,
            scenario.seed,
            tuple(one for one in incidents if one.is_by_round),
            scenario.uplink,
        ),
        catalogue=catalogue,
        acquired_shards=shards,
        acquired_by=scanners,
        left_out_shards=left_out_shards,
        tested_site=tested_site,
        rescan_notes=tuple(rescan_notes),
        setting_findings=setting_findings,
    )
    return federation.choose_lead().check_operating_point().fit_task_to_data()


def _adopt_detected_colour(scenario: Scenario, catalogue: Catalogue) -> Scenario:
    """Return the scenario with `data.colour` set if its data source has found colour images."""
    source = scenario.data.source
    if source.reads_colour or not catalogue.is_colour:
        return scenario
    if scenario.privacy:
        check_colour_is_declared(scenario, catalogue)
    source = replace(source, colour=True)  # type: ignore[type-var]
    return replace(scenario, data=replace(scenario.data, source=source))


def _list_checked_twins(scenario: Scenario, names: Sequence[str]) -> frozenset[str]:
    """Return the twins whose training may be faulty: it is the user's code, or unlike the others'.

    With privacy, a twin's data must not decide whether it sends. An algorithm that sends values,
    such as control variates, may rightly move a model away from its twin's optimum.
    """
    algorithm = scenario.algorithm
    is_exempt = scenario.privacy or (algorithm and algorithm.sends)
    if is_exempt or not (scenario.update_filter and scenario.exchanges_models):
        return frozenset()
    if scenario.training.function or algorithm:
        return frozenset(names)
    return frozenset(name for name, twin in scenario.twins.items() if twin.training)


def _choose_randomness(scenario: Scenario, catalogue: Catalogue) -> Scenario:
    """Resolve `privacy.randomness: auto`. The noise is secret unless nobody needs its protection.

    Raises:
        ScenarioError: E165 for a setting that secret noise does not cover
    """
    if scenario.privacy is None or scenario.privacy.randomness != "auto":
        return scenario
    privacy = replace(scenario.privacy, randomness="seed" if catalogue.synthetic else "system")
    for conflict in privacy.find_split_conflicts(scenario):
        where = str(conflict.path)
        raise ScenarioError(conflict.code, conflict.problem, where=where, fix=conflict.fix)
    return replace(scenario, privacy=privacy)


def check_colour_is_declared(scenario: Scenario, catalogue: Catalogue) -> None:
    """Check that a private or live run does not depend on the detection of colour images.

    Raises:
        ScenarioError: E128 if the images are in colour and `data.colour` is not set
    """
    if scenario.data.source.reads_colour or not catalogue.is_colour:
        return
    reason = "all live sites must build the same network"
    if scenario.privacy:
        reason = "with privacy the network must not be chosen from the patients' images"
    raise ScenarioError(
        codes.CONFLICTING_SETTINGS,
        f"the images are in colour, but the scenario does not say how to read them, and {reason}",
        where="data.colour",
        fix="set data.colour: true in the scenario, or false to train on grey images",
    )


def profile_twins(federation: Federation, *, with_pixels: bool = True) -> dict[str, DataProfile]:
    """Return noise-free data statistics for up to `PROFILED_TWINS` twins with local data.

    A simulation excludes the test patients. A live site counts all patients, as it does in the
    profile that it shares.

    Args:
        with_pixels: whether to compute intensity histograms, which requires prepared data
    """
    source = federation.scenario.data.source
    catalogue = federation.catalogue
    profiles = {}
    is_live = federation.scenario.runs_at_live_site
    is_simulated = catalogue.synthetic and catalogue.unit == "HU"
    for name, shard in [*federation.acquired_shards.items()][:PROFILED_TWINS]:
        samples = catalogue.samples if is_live else (*shard.train, *shard.validation)
        classes = catalogue.classes_by_twin.get(name, catalogue.classes)
        own = replace(catalogue, samples=samples, classes=classes)
        if samples:
            counts = count_patients(
                source, own, federation.acquired_by[name] if is_simulated else None
            )
            shares = measure_histograms(source, samples if with_pixels else ())
            profiles[name] = replace(counts, histogram=average_histograms(shares))
    return profiles


def drop_unused_settings(scenario: Scenario) -> Scenario:
    """Return the scenario without the settings that have no effect on the run.

    A pooled run has a single twin, and no exchange, incidents, attacks, device or arrivals. A run
    without exchange drops a knowledge policy that adds shared parameters. It keeps a closed-form
    head, so that the benefit of that head is not mistaken for a benefit of exchange.
    """
    if scenario.pooled:
        scenario = replace(
            scenario,
            partners=NoPartners(),
            cloud=None,
            incidents=(),
            attacks=(),
            device=None,
            arrivals=None,
        )
    if not scenario.exchanges_models:
        if scenario.secure_aggregation:  # a baseline keeps the plain head of the secure run
            scenario = replace(scenario, transfer=scenario.transfer.with_plain_head())
        if scenario.algorithm and scenario.algorithm.sends:
            scenario = replace(scenario, algorithm=None)
        training = replace(scenario.training, drift_correction=0.0)
        scenario = replace(scenario, secure_aggregation=None, training=training)
    if (
        scenario.releases_private_statistics and not scenario.exchanges_models
    ):  # nothing is released
        scenario = replace(scenario.with_private_split(), privacy=None)
    if scenario.exchanges_models or not has_extra_parameters(scenario.knowledge):
        return scenario
    return replace(scenario, knowledge=scenario.knowledge.without_exchange())
