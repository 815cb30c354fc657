"""Create the participants of a run in their own processes.

A twin reads its images in its own process, so images are never sent between processes.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.events.learning import PANEL_TEST
from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.core.plugins.policy_files import PolicyFile
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import (
    Cohort,
    DataSource,
    Sample,
    SampleIdentity,
    Shard,
    attach_bags,
    number_patients,
)
from p2pftl.data.previews import write_preview
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.learning.distillation.extension import extend_transfer
from p2pftl.learning.distillation.interfaces import PUBLIC_SPLIT
from p2pftl.learning.lda.projection import Projection
from p2pftl.learning.math_settings import MathSettings
from p2pftl.learning.privacy.ledger import ReleaseLedger, SimulatedLedger
from p2pftl.learning.privacy.settings import RELEASED_TEST
from p2pftl.learning.result_cache import ResultCache
from p2pftl.learning.tasks.interfaces import NETWORK_KEY, DataShape, TwinSetup
from p2pftl.learning.transfer import count_plans
from p2pftl.policies.attacks.attacker import Attacker
from p2pftl.policies.attacks.interfaces import list_attackers, list_triggers
from p2pftl.scanner.simulator.faults import affects_images
from p2pftl.scanner.simulator.section import convert_device_faults
from p2pftl.scenario.privacy import TwinPrivacy
from p2pftl.scenario.public_images import read_distillation_images
from p2pftl.scenario.schema import Scenario
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.twin.asynchronous_cloud import AsynchronousCloud
from p2pftl.twin.cloud import Cloud
from p2pftl.twin.gossip import PlainExchange
from p2pftl.twin.io import Peer
from p2pftl.twin.privacy_budget import PrivacyBudget
from p2pftl.twin.secure_aggregation.cloud import CloudSecureSum, SecureCloud
from p2pftl.twin.security.keys import KeyStore
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.twin import Twin
from p2pftl.twin.twin_parts import AttackHooks, Exchange

if TYPE_CHECKING:  # importing these at run time would load torch
    from p2pftl.learning.interfaces import Task
    from p2pftl.twin.scanner_link import SimulatedScannerLink

Reuse = Literal["nothing", "images", "images and network"]

RESULTS_SUFFIX = "-found"
"""File name suffix of the preview that shows a twin's predictions on test images."""


@dataclass(frozen=True)
class ParticipantFactory:
    """A picklable factory that builds a twin or the cloud inside its worker process.

    Models and the common test set are created once per process.

    Attributes:
        files: Python files of the user's policies. This is the first field, so that the files are
            imported before the other fields, which may use their classes, are unpickled.
        scenario: the scenario, with the precision and device of the plan, and without sinks
        keys: cryptographic keys. Each participant receives only its own private keys.
        shards: samples of each twin. At a live site, a twin's factory holds only that twin's
            samples, and the cloud's factory holds none.
        simulated: whether the studies are simulated with the scanners of the twins
        previews: folder for preview images of each twin's studies, or None for no previews
        own_classes: class names of each twin, empty if all twins have the same classes. Twins with
            different classes also have separate test sets.
        left_out_samples: test samples of the sites that are held out from training
        held_out_twins: twins that receive models, but neither train nor send
        target_scale: mean and standard deviation of the first target of all training images
        privacy: noise and steps of each twin, empty without DP-SGD
        projection: see `TwinSetup`, also for `has_study_labels`
        round_trip: maximum round-trip time of a small message, in seconds, or None to derive it
            from the simulated links
        open_ledger: opens a twin's privacy ledger at a live site. None uses an in-memory ledger.
        identities: the identity under which the ledger records each sample; empty in a simulation
        reuses: what the factory takes over from that of the previous pass in the same process
        results: the test results that twins with identical models share, or None
        users_math: the settings of the user's program, for its own functions in other processes
    """

    files: frozenset[PolicyFile]
    scenario: Scenario
    settings: ProtocolSettings
    simulated_network: SimulatedNetwork
    keys: KeyStore
    shards: Mapping[str, Shard]
    scanners: Mapping[str, AcquisitionSettings]
    layout: ParameterLayout
    simulated: bool
    previews: Path | None
    class_names: tuple[str, ...] = ()
    own_classes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    left_out_samples: tuple[Sample, ...] = ()
    held_out_twins: frozenset[str] = frozenset()
    target_scale: tuple[float, float] = (0.0, 1.0)
    privacy: Mapping[str, TwinPrivacy] = field(default_factory=dict)
    projection: Projection | None = None
    has_study_labels: bool = False
    round_trip: float | None = None
    open_ledger: Callable[[str], ReleaseLedger] | None = None
    identities: Mapping[Sample, SampleIdentity] = field(default_factory=dict, repr=False)
    reuses: Reuse = "nothing"
    results: ResultCache | None = field(default=None, compare=False, repr=False)
    users_math: MathSettings = field(default_factory=MathSettings.read, compare=False, repr=False)
    _images: dict[tuple[Sample, ...], Cohort] = field(
        default_factory=dict, init=False, compare=False, repr=False
    )
    _cache: dict[str, Any] = field(default_factory=dict, compare=False, repr=False)

    def __call__(self, name: str) -> Peer:
        self.users_math.adopt()
        return self._build_cloud() if name == CLOUD else self._build_twin(name)

    @property
    def source(self) -> DataSource:
        """The data source of the scenario."""
        return self.scenario.data.source

    def inherit_from(self, previous: object) -> None:
        """Take over the images that the previous pass has read, and the network that it built."""
        if self.reuses == "nothing" or not isinstance(previous, ParticipantFactory):
            return
        self._images.update(previous._images)
        if self.reuses == "images and network":
            for key, value in previous._cache.items():
                if key.startswith(NETWORK_KEY):
                    self._cache[key] = value

    def get_speed(self, name: str) -> float:
        """Return the compute speed of a participant relative to a nominal scanner."""
        return 1.0 if name == CLOUD else self.scanners[name].speed

    def _build_cloud(self) -> Cloud:
        assert self.scenario.cloud is not None
        coordinator = self.scenario.cloud.coordinator
        task = self._build_cloud_task() if self._can_score_cloud() else None
        initial = None
        # Clustering lets a minority disagree, so the cloud needs the initial model to distinguish
        # an inverted model from an honest minority.
        if coordinator.forms_clusters and self.shards and not self.own_classes:
            initial = (task or self._build_cloud_task()).initial_parameters()
        topology = self.simulated_network.topology
        keys = self.keys.get_keys(CLOUD)
        build: type[Cloud] = AsynchronousCloud if coordinator.is_asynchronous else Cloud
        build = SecureCloud if self.settings.secure_aggregation else build
        memory = coordinator.create_memory(
            task.initial_parameters if task else self._build_initial_model
        )
        return build(coordinator, self.settings, topology, keys, self.layout, task, initial, memory)

    def _build_initial_model(self) -> Vector:
        """Build the twins' initial parameters. A live server must do this without any data."""
        from p2pftl.learning.torch_setup import prepare_torch

        prepare_torch()  # must be called before torch is imported
        if self.shards:
            name = min(self.shards)
            task = replace(self, previews=None).build_task(name, self.read_cohorts(name))
            return task.initial_parameters()
        scenario = self.scenario
        shape = DataShape(self.class_names, self.source.size, scenario.model, scenario.transfer)
        network = scenario.task.build_inference_network(shape, self.settings.seed)
        if network is None:
            problem = "the server needs the initial model, but the task builds it only from data"
            fix = "use fedavg, or derive the task from NetworkTask"
            raise ScenarioError(codes.NOT_FOR_LIVE_MODE, problem, where="cloud", fix=fix)
        return np.pad(network.to_vector(), (0, self.layout.size - network.layout.size))

    def _can_score_cloud(self) -> bool:
        """Return whether the cloud receives all trained layers and has a common test set."""
        if self.own_classes or self.scenario.data.permuted_labels or not self.shards:
            return False
        transfer = extend_transfer(self.scenario.transfer, self.scenario.learner_extension)
        plans = count_plans(transfer, self.settings.rounds, self.layout)
        return all(
            plan.phase.epochs == 0 or set(plan.phase.trained) <= set(plan.shared) for plan in plans
        )

    def _build_cloud_task(self) -> Task:
        """Build a learner without training data, for evaluating the cloud's model."""
        from p2pftl.learning.torch_setup import prepare_torch

        prepare_torch()  # must be called before torch is imported
        test = next(iter(self.shards.values())).test
        cohorts = {"train": self._read_samples(()), "validation": self._read_samples(())}
        cohorts["test"] = self._make_test_set("test common", lambda: self.read_samples(CLOUD, test))
        if self.settings.panel_sites:
            cohorts[PANEL_TEST] = self._read_panel_test(CLOUD, "common")
        return replace(self, previews=None).build_task(CLOUD, cohorts)

    def _build_twin(self, name: str) -> Twin:
        from p2pftl.learning.torch_setup import prepare_torch

        prepare_torch()  # must be called before torch is imported

        cohorts = self.read_cohorts(name)
        if self.previews is not None and isinstance(cohorts["train"], Cohort | VolumeCohort):
            write_preview(cohorts["train"], self.previews / f"{name}.png")
        ledger = self.open_ledger(name) if self.open_ledger else SimulatedLedger()
        task = self.build_task(name, cohorts, ledger)
        if name not in self.scenario.own_models and task.layout.digest != self.layout.digest:
            problem = f"the network of {name} has other tensors, or another order, than was planned"
            fix = "build the same network in every call, and use its layers in the same order"
            raise ScenarioError(codes.USER_CODE_FAILED, problem, where="model", fix=fix)
        return Twin(
            name,
            task,
            self.settings,
            self.simulated_network.topology,
            self.keys.get_keys(name),
            exchange=self._build_exchange,
            attack_hooks=partial(self._build_attack_hooks, train=cohorts["train"]),
            device_link=self._build_device_link(name, cohorts),
            description=self.describe_twin(name, cohorts),
            privacy=self._build_privacy_budget(name, task),
            ledger=ledger,
            speed=self.get_speed(name),
        )

    def describe_twin(self, name: str, cohorts: Mapping[str, Cohort]) -> dict[str, Any]:
        """Return the fields of a twin's `TwinReady` event (see `describe_twin`)."""
        from p2pftl.learning.networks.device import resolve_device_name  # imports torch

        description = describe_twin(
            self.shards[name],
            self.scanners[name],
            len(self.class_names),
            simulated=self.simulated,
            permuted=name in self.scenario.data.permuted_labels,
        )
        description["compute_device"] = resolve_device_name(self.scenario.compute.device)
        if isinstance(cohorts["train"], VolumeCohort):
            description["labels"] = cohorts["train"].count_contours()
        elif isinstance(test := cohorts["test"], Cohort):  # scores are weighted by test cases
            description["test"] = len(test.case_rows)
        return description

    def read_cohorts(self, name: str) -> dict[str, Cohort]:
        """Read a twin's training, validation and test images, keyed by split name."""
        shard = self.shards[name]
        train = self.read_samples(name, shard.train)
        if isinstance(train, Cohort | VolumeCohort):
            train = replace(train, patients=number_patients(shard.train))
        if self.identities and isinstance(train, Cohort):
            train = replace(train, identities=tuple(self.identities[s] for s in shard.train))
        validation = self.read_samples(name, shard.validation)
        if isinstance(validation, Cohort):
            validation = replace(validation, patients=number_patients(shard.validation))
        cohorts = {"train": train, "validation": validation}
        # Twins in one process share a test cohort if they use the same images and labels.
        shared_test = "permuted" if name in self.scenario.data.permuted_labels else "common"
        test_set = name if self.own_classes else shared_test
        cohorts["test"] = self._make_test_set(
            f"test {test_set}", lambda: self.read_samples(name, shard.test)
        )
        if not self.own_classes:
            cohorts["own_test"] = self.read_samples(name, shard.own_test)
        if self.settings.panel_sites:
            cohorts[PANEL_TEST] = self._read_panel_test(name, test_set)
        if policy := self.scenario.public_predictions:
            read = partial(read_distillation_images, policy, self.source)
            cohorts[PUBLIC_SPLIT] = self._make_once("public images", read)
        if self.scenario.releases_test_scores:
            cohorts[RELEASED_TEST] = self._read_released_test(name, cohorts)
        if self.left_out_samples:
            cohorts["left_out_test"] = self._make_test_set(
                f"left-out test {test_set}",
                lambda: self.read_samples(name, self.left_out_samples),
            )
        for trigger in list_triggers(self.scenario.attacks)[:1]:
            make_test = partial(trigger.make_trigger_test, cohorts["test"])
            cohorts["backdoor_test"] = self._make_test_set(f"backdoor test {test_set}", make_test)
        return cohorts

    def _read_panel_test(self, name: str, test_set: str) -> Cohort:
        """Return the test images of the panel of sites, with the class order of `test_set`."""

        def read() -> Cohort:
            tests = (self.shards[site].own_test for site in self.settings.panel_sites)
            return self.read_samples(name, tuple(sample for test in tests for sample in test))

        return self._make_test_set(f"panel test {test_set}", read)

    def _read_released_test(self, name: str, cohorts: Mapping[str, Cohort]) -> Cohort:
        """Return a twin's own test images, with the patients that the ledger charges."""
        shard = self.shards[name]
        is_live = self.scenario.runs_at_live_site
        samples = shard.test if is_live else shard.own_test
        cohort = cohorts["test"] if is_live else self.read_samples(name, samples)
        identities = tuple(self.identities[one] for one in samples) if self.identities else ()
        # A simulated ledger knows patients by number, so these follow the training patients.
        patients = len(shard.train) + number_patients(samples)
        return replace(cohort, patients=patients, identities=identities)

    def _build_privacy_budget(self, name: str, task: Task) -> PrivacyBudget | None:
        """Return the DP-SGD privacy budget of a twin, or None if it does not use DP-SGD.

        Raises:
            ScenarioError: E166 if the task has a custom training loop
        """
        from p2pftl.learning.tasks.learner import Learner

        if name not in self.privacy:
            return None
        if not isinstance(task, Learner) or not task.train_locally.__module__.startswith("p2pftl."):
            problem = "the task has a custom training loop, to which DP-SGD cannot add noise"
            raise ScenarioError(
                codes.DP_UNSUPPORTED_TASK,
                problem,
                where="privacy",
                fix="derive the task from NetworkTask",
            )
        planned = self.privacy[name]
        return PrivacyBudget(task, planned.mechanism, planned.steps_per_crash)

    def _build_exchange(self, twin: Twin) -> Exchange[Any]:
        def round_trip_upper_bound(peer: str) -> float:
            return self.round_trip or self.simulated_network.round_trip_upper_bound(twin.name, peer)

        if self.settings.secure_aggregation and self.settings.cloud:
            return CloudSecureSum(twin)
        if self.scenario.exchange:
            return self.scenario.exchange.build(twin, round_trip_upper_bound)
        return PlainExchange(twin)

    def _build_attack_hooks(self, twin: Twin, train: Cohort) -> AttackHooks:
        if twin.name not in list_attackers(self.scenario.attacks):
            return AttackHooks()
        return Attacker(twin, self.scenario.attacks, train, len(self.class_names))

    def build_task(
        self, name: str, cohorts: Mapping[str, Cohort], ledger: ReleaseLedger | None = None
    ) -> Task:
        """Build the learner that trains and evaluates a twin's model. This requires torch."""
        scenario = self.scenario.for_twin(name)
        setup = TwinSetup(
            name=name,
            data=DataShape(self.class_names, self.source.size, scenario.model, scenario.transfer),
            cohorts=cohorts,
            training_config=scenario.training,
            transfer=scenario.transfer,
            seed=self.settings.seed,
            compute=scenario.compute,
            last_round=self.settings.rounds - 1,
            preview_path=self.previews and self.previews / f"{name}{RESULTS_SUFFIX}.png",
            make_once=lambda key, make: self._make_once(f"{key} of {scenario.model!r}", make),
            target_scale=self.target_scale,
            own_classes=self.own_classes.get(name, ()),
            receive_only=name in self.held_out_twins,
            knowledge=scenario.learner_extension if scenario.algorithm else self.settings.knowledge,
            feature_cache=scenario.feature_cache,
            extra_metrics=scenario.extra_metrics,
            own_test_rows=self._find_own_test_rows(name) if "own_test" in cohorts else (),
            has_study_labels=self.has_study_labels,
            ledger=ledger or SimulatedLedger(),
            projection=self.projection,
            # Unlike networks can give different results for equal parameters.
            results=None if name in self.scenario.own_models else self.results,
            is_private=scenario.privacy is not None,
        )
        return scenario.task.build_task(setup)

    def _find_own_test_rows(self, name: str) -> tuple[int, ...]:
        shard = self.shards[name]
        return shard.find_own_test_rows(self._make_once("test rows", shard.index_test_samples))

    def _build_device_link(
        self, name: str, cohorts: Mapping[str, Cohort]
    ) -> SimulatedScannerLink | None:
        """Build a twin's link to its simulated scanner, if `device` or `arrivals` is set."""
        scenario = self.scenario
        if scenario.device is None and scenario.arrivals is None:
            return None
        from p2pftl.scanner.simulator.device import SimulatedScanner
        from p2pftl.scanner.synthetic.study_stream import RescannedArchive, StudyArchive
        from p2pftl.twin.scanner_link import SimulatedScannerLink

        scanner = self.scanners[name]
        seed = self.settings.seed
        faults = self.simulated_network.device_faults(name)
        device = None
        if scenario.device is not None:
            device = SimulatedScanner.create_newly_installed(
                name,
                seed=seed,
                scanner=scanner,
                config=scenario.device.build_simulation_config(scanner),
                scheduled_faults=convert_device_faults(faults, scenario.device),
            )
        image_faults = [fault for fault in faults if affects_images(fault.kind, fault.params)]
        build_archive: Callable[..., StudyArchive] = StudyArchive
        if image_faults and scenario.incidents_rescan_archive:
            times = [t for fault in image_faults for t in (fault.start, fault.stop)]
            build_archive = partial(RescannedArchive, times, scenario.seconds_per_day)
        archive = build_archive(
            name, seed, self.shards[name], self.source, cohorts, scanner, scenario.arrivals,
            scanner_changes=[(fault.start, fault.kind) for fault in image_faults],
            kernel_periods=[(f.start, f.stop) for f in image_faults if "kernel" in f.params],
            preview_folder=self.previews,
        )  # fmt: skip
        quarantine = scenario.device is not None and scenario.device.quarantine
        return SimulatedScannerLink(name, device, archive, quarantine=quarantine)

    def read_samples(self, name: str, samples: tuple[Sample, ...]) -> Cohort:
        """Read samples with the twin's class order, grouping images labelled together."""
        cohort = self._read_once(samples)
        last = len(self.class_names) - 1
        pooling = self.scenario.choose_pooling(self.class_names)
        if name in self.scenario.data.permuted_labels:
            cohort = replace(cohort, labels=last - cohort.labels)
            if pooling and pooling.negative is not None:
                pooling = replace(pooling, negative=last - pooling.negative)
        return attach_bags(cohort, samples, pooling)

    def _read_once(self, samples: tuple[Sample, ...]) -> Cohort:
        """Read samples, and keep their images if a baseline will need them too."""
        if not (self.scenario.local_baseline or self.scenario.transfer_baseline):
            return self._read_samples(samples)
        if samples not in self._images:
            self._images[samples] = self._read_samples(samples)
        return self._images[samples]

    def _read_samples(self, samples: tuple[Sample, ...]) -> Cohort:
        """Read samples into a cohort, which has the right image shape even if it is empty."""
        if samples or self.source.has_masks:
            return self.source.read(samples)
        example = self.source.read(next(iter(self.shards.values())).train[:1])
        return example.select(())

    def _make_test_set(self, name: str, make: Callable[[], Cohort]) -> Cohort:
        """Return the cohort that all participants who ask for `name` are tested on."""
        cohort: Cohort = self._make_once(name, make)
        if self.results is not None:
            self.results.add_test_set(name, cohort)
        return cohort

    def _make_once(self, key: str, make: Any) -> Any:
        if key not in self._cache:
            self._cache[key] = make()
        return self._cache[key]

    def __getstate__(self) -> dict[str, object]:
        """Return the fields to pickle, leaving the per-process caches empty."""
        state = {item.name: getattr(self, item.name) for item in fields(self)}
        return state | {"_cache": {}, "_images": {}}


def describe_twin(
    shard: Shard,
    scanner: AcquisitionSettings,
    num_classes: int,
    *,
    simulated: bool,
    permuted: bool = False,
) -> dict[str, Any]:
    """Return a twin's sample counts and scanner settings, without patient identifiers.

    Args:
        simulated: whether the studies are simulated with `scanner`. For other studies, the
            description contains the scanners named in their headers or manifest.
        permuted: whether the twin numbers the classes in reverse order
    """
    labels = Counter(
        num_classes - 1 - sample.label if permuted else sample.label for sample in shard.train
    )
    seen = sorted({sample.scanner for sample in (*shard.train, *shard.validation)} - {""})
    stored = {"seen": ", ".join(seen), "speed": scanner.speed}
    if rescans := {sample.rescan.describe() for sample in shard.train if sample.rescan}:
        stored["rescanned"] = "; ".join(sorted(rescans))
    return {
        "train": len(shard.train),
        "validation": len(shard.validation),
        "test": len(shard.test),
        "patients": len({sample.patient for sample in (*shard.train, *shard.validation)}),
        "labels": tuple(labels[k] for k in range(num_classes)),
        "scanner": scanner.describe() if simulated else stored,
    }
