"""Plan a run before any training: participants, data, model and predicted cost."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from functools import cached_property, partial
from operator import call
from pathlib import Path
from statistics import fmean
from typing import Any, cast

from p2pftl.core import codes
from p2pftl.core.events.facts import (
    CloudInfo,
    DatasetInfo,
    PlannedModelInfo,
    PredictedCost,
    StoredPlanInfo,
    TopologyInfo,
)
from p2pftl.core.params import ParameterLayout
from p2pftl.core.plugins.policy_files import attach_policy_files, find_policy_files
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.core.utils.progress import track_activity
from p2pftl.data.bags import MEAN_POOLING
from p2pftl.data.cohort import measure_target_scale
from p2pftl.data.datasets.source import UserDatasets
from p2pftl.data.sources.domains import Domains
from p2pftl.learning.config import ComputeSettings
from p2pftl.learning.distillation.extension import (
    extend_layout,
    strip_extra_layout,
)
from p2pftl.learning.lda.class_statistics import get_last_weight_shape
from p2pftl.learning.lda.projection import Projection
from p2pftl.learning.tasks.model_info import NetworkInfo, inspect_network
from p2pftl.policies.attacks.script import describe_attacks
from p2pftl.policies.partners import NoPartners
from p2pftl.scanner.simulator.section import describe_devices, list_faults_without_image_effect
from p2pftl.scenario.cost import (
    count_sent_values,
    predict_cost,
    predict_training_time,
)
from p2pftl.scenario.deadlines import DeadlinePlanner
from p2pftl.scenario.federation import (
    SAMPLED_ROUNDS,
    Federation,
    build_federation,
    drop_unused_settings,
)
from p2pftl.scenario.loaders import count_items_by_loader
from p2pftl.scenario.participant_factory import ParticipantFactory, describe_twin
from p2pftl.scenario.pretraining import describe_cache, describe_pretraining
from p2pftl.scenario.privacy import (
    TwinPrivacy,
    check_privacy_unit,
    describe_noisy_statistics_guarantee,
    describe_privacy,
    plan_privacy,
)
from p2pftl.scenario.public_images import (
    check_images_are_public,
    check_public_path,
    compute_projection,
    identify_samples,
    list_public_identities,
    read_projection,
    read_public_images,
    record_origin,
)
from p2pftl.scenario.push_sum_shares import describe_unequal_shares, predict_shares
from p2pftl.scenario.robustness import describe_robustness, has_mutual_partners
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.twin_section import locate_model_errors
from p2pftl.topology.conversion import UNUSED_ON_EDGES
from p2pftl.topology.graph import NO_GRAPH
from p2pftl.topology.layout import compute_positions
from p2pftl.twin.security.keys import KeyStore
from p2pftl.twin.selection import Selection
from p2pftl.twin.settings import ProtocolSettings

POLICIES = (
    "transfer", "knowledge", "exchange", "aggregator", "codec", "partners", "pace", "mixing",
    "algorithm",
)  # fmt: skip
COMMON_FACTS = ("precision", "device", "settings", "public_images")
"""The facts about a model that unlike networks share."""


@dataclass(frozen=True, kw_only=True)
class Plan(Federation):
    """The plan of a run: its participants, their data and the model that they train.

    Attributes:
        layout: parameter layout of a twin: its model, followed by the extra parameters of the
            knowledge policy
        compute: precision and device settings. The precision "auto" is already resolved, because
            all processes of a run must use the same precision.
        normalisation: `mean` and `std` of the network's input per channel, if it has any
        has_constants: whether the network has frozen parameters or constant buffers
        compute_device: the device that `compute` selects on the machine that made the plan
        device_note: why the GPU of that machine is not used, or ""
        number_types: the names of the network's floating-point types other than float32
        devices: description of each twin's simulated scanner, empty if `device` is not set
        projection: the projection applied to embeddings for private class statistics. None without
            private statistics, and in a preview.
        own_networks: the networks of the twins that have their own `model`. The attributes above
            describe the common network, so use `for_twin` to read them for a twin.
    """

    layout: ParameterLayout
    compute: ComputeSettings
    normalisation: Mapping[str, Any]
    devices: Mapping[str, Any]
    has_constants: bool = False
    compute_device: str = "cpu"
    device_note: str = ""
    number_types: tuple[str, ...] = ()
    projection: Projection | None = None
    own_networks: Mapping[str, NetworkInfo] = field(default_factory=dict)

    def for_twin(self, name: str) -> Plan:
        """Return the plan as if every twin had this twin's network and training settings."""
        scenario = self.scenario.for_twin(name)
        if scenario is self.scenario:
            return self
        network = vars(self.own_networks[name]) if name in self.own_networks else {}
        return replace(self, scenario=scenario, own_networks={}, **network)

    def describe_cache(self) -> str:
        """Describe the patient data that the twin which caches most keeps on disk, or return ""."""
        plans = map(self.for_twin, self.shards) if self.own_networks else [self]
        return max((describe_cache(plan.scenario, plan.layout) for plan in plans), key=len)

    @cached_property
    def privacy(self) -> Mapping[str, TwinPrivacy]:
        """The DP-SGD noise and step count of each training twin, empty without DP-SGD."""
        shards = {name: s for name, s in self.shards.items() if name not in self.held_out_twins}
        check_privacy_unit(self.scenario, self.label_unit)
        return plan_privacy(self.scenario, self.layout, shards, self.simulated_network)

    @cached_property
    def settings(self) -> ProtocolSettings:
        """The protocol settings, with default deadlines that fit the twins and the model."""
        return self._deadline_planner.derive_settings()

    @cached_property
    def deadline_warnings(self) -> list[str]:
        """Warnings about rounds that twins may miss, and about the resulting bias."""
        return self._deadline_planner.list_warnings()

    @cached_property
    def _deadline_planner(self) -> DeadlinePlanner:
        # The planner starts from the federation's settings, which `Plan.settings` overrides.
        known = {item.name: getattr(self, item.name) for item in fields(Federation)}
        return DeadlinePlanner(Federation(**known), self.layout)

    @cached_property
    def cost(self) -> PredictedCost:
        """Predicted traffic and duration of the run."""
        return predict_cost(self, self.layout)

    def make_participant_factory(
        self, previews: Path | None, keys: KeyStore | None = None, *, on_cluster: bool = False
    ) -> ParticipantFactory:
        """Return the factory that creates the participants in their own processes.

        Args:
            previews: folder for the previews of the report, None for no previews
            keys: cryptographic keys of the participants, or None to generate new keys
            on_cluster: whether messages may leave this machine
        """
        # Sinks stay in this process. The policy files are pickled as a separate field.
        scenario = replace(self.scenario, compute=self.compute, sinks=(), files=frozenset())
        # Real images are shown only if the scenario asks for it.
        with_previews = self.catalogue.synthetic if scenario.previews is None else scenario.previews
        encrypt = scenario.security.is_encrypted(on_cluster=on_cluster)
        return ParticipantFactory(
            files=find_policy_files(replace(self.scenario, sinks=())),
            scenario=scenario,
            settings=replace(self.settings, encrypt=encrypt),
            simulated_network=self.simulated_network,
            keys=keys or KeyStore.generate(self.names),
            shards=self.shards,
            scanners=self.scanners,
            layout=self.layout,
            simulated=self.uses_simulated_scanners,
            class_names=self.catalogue.classes,
            previews=previews if with_previews else None,
            own_classes=self.catalogue.classes_by_twin,
            left_out_samples=self.left_out_samples,
            held_out_twins=self.held_out_twins,
            target_scale=self.target_scale,
            privacy=self.privacy,
            projection=self.projection,
            has_study_labels=self.catalogue.label_unit != "image",
        )

    @property
    def target_scale(self) -> tuple[float, float]:
        """The mean and standard deviation of the first regression target in the training set."""
        return measure_target_scale(
            sample for shard in self.shards.values() for sample in shard.train
        )

    @property
    def uses_simulated_scanners(self) -> bool:
        """Whether each twin trains on synthetic studies from its own simulated scanner."""
        return self.catalogue.synthetic and not self.scenario.pooled

    def without_exchange(self) -> Plan:
        """Return the plan of the local-only baseline: the same twins, without any exchange."""
        alone = replace(
            self.scenario, method="local", partners=NoPartners(), cloud=None, algorithm=None
        )
        scenario = drop_unused_settings(alone)
        layout = extend_layout(strip_extra_layout(self.layout), scenario.model, scenario.knowledge)
        networks = {
            name: replace(network, layout=self.for_twin(name).without_exchange().layout)
            for name, network in self.own_networks.items()
        }
        return replace(
            self, scenario=scenario, layout=layout, projection=None, own_networks=networks
        )

    def to_plan_info(self) -> StoredPlanInfo:
        """Return the facts about the run that `p2pftl plan` prints and the report shows."""
        scenario = self.scenario
        twins = {name: self._describe_twin(name) for name in self.topology.names}
        labels = {name: twin.get("labels", {}) for name, twin in twins.items()}
        has_common_classes = (
            scenario.task.is_classifier
            and not self.catalogue.classes_by_twin
            and not scenario.runs_at_live_site  # a live site knows only its own class counts
        )
        source: StoredPlanInfo = {"source": self.source_facts} if self.source_facts else {}
        secure: StoredPlanInfo = {}
        if scenario.secure_aggregation:
            secure = {"secure_aggregation": {"k": scenario.secure_aggregation.k}}
        timing: StoredPlanInfo = {"duration": scenario.duration} if scenario.duration else {}
        if round_incidents := self.simulated_network.describe_round_incidents():
            timing["round_incidents"] = round_incidents
        if panel := self.settings.panel:
            timing["panel"] = sorted(panel)
        if panel_sites := self.settings.panel_sites:
            timing["panel_sites"] = list(panel_sites)
        if self.deadline_warnings:
            timing["deadline_warnings"] = self.deadline_warnings
        return {
            "twins": twins,
            "edges": self._list_edges(),
            "positions": {
                name: [round(x, 4), round(y, 4)]
                for name, (x, y) in compute_positions(self.topology).items()
            },
            "topology": self._describe_topology(),
            "cloud": self._describe_cloud(),
            "incidents": self.simulated_network.timeline(),
            "predicted": self.cost,
            "model": self._describe_networks() if self.own_networks else self._describe_model(),
            "policies": {
                interface: get_policy_name(policy)
                for interface in POLICIES
                if (policy := getattr(scenario, interface)) is not None
            },
            "data": self._describe_data(),
            "exchange": scenario.exchanges_models,
            **source,
            **timing,
            **self._describe_shares(),
            **self._describe_loss_limit(),
            **describe_attacks(scenario),
            **describe_robustness(
                scenario,
                self.topology,
                labels if has_common_classes else None,
                self.simulated_network,
            ),
            **secure,
            **describe_privacy(self.privacy, self.catalogue.group),
            **describe_noisy_statistics_guarantee(self, self.layout),
        }

    # ------------------------------------------------------------------ parts of the facts

    def _describe_loss_limit(self) -> StoredPlanInfo:
        training = self.scenario.training
        limit = self.scenario.task.choose_loss_limit(self.catalogue, training.batch)
        has_task_loss = isinstance(training.loss, str)
        return {"loss_limit": limit} if limit and has_task_loss else {}

    def _describe_model(self) -> PlannedModelInfo:
        scenario = self.scenario
        layout = strip_extra_layout(self.layout)
        facts: PlannedModelInfo = {
            "backbone": scenario.network_description,
            "parameters": layout.size + layout.frozen,
            "shared": count_sent_values(self, self.layout, 0),
            "digest": self.layout.digest,
            "precision": self.compute.precision,
            "device": self.compute_device,
            "embedding": "last" if scenario.builds_on_backbone else scenario.model.embedding,
            **describe_pretraining(scenario, layout),
        }
        if "float64" in self.number_types:
            note = "twins train float64 weights exactly, and send and save them as float32"
            facts["notes"] = [*facts.get("notes", ()), note]
        if settings := scenario.task.describe_settings():
            facts["settings"] = settings
        if extra_parameters := self.layout.size - layout.size:
            facts["behind"] = self.settings.count_sent_values(extra_parameters, self.layout)
        if scenario.trains_linear_probe:
            facts["is_linear_probe"] = True
        if policy := scenario.public_predictions:
            facts["public_images"] = policy.origin
        return facts

    def _describe_networks(self) -> PlannedModelInfo:
        """Return what holds for all of several unlike networks. Each twin's facts have the rest."""
        models = {name: self.for_twin(name)._describe_model() for name in self.shards}
        common = {key: one for key, one in self._describe_model().items() if key in COMMON_FACTS}
        return cast(PlannedModelInfo, common) | {
            "shared": max(model["shared"] for model in models.values()),
            "notes": [
                f"{name}: {note}" for name in models for note in models[name].get("notes", ())
            ],
        }

    def _describe_computing(self, name: str) -> dict[str, str]:
        """Describe a twin's network and training, each only if twins or sites differ in it."""
        facts = {}
        if self.own_networks:
            model = self.for_twin(name)._describe_model()
            weights = f", weights {model['weights']}" if model["weights"] else ""
            facts["network"] = f"{model['backbone']}, {model['parameters']:,} parameters{weights}"
        own = self.scenario.for_twin(name).training
        has_other_loader = isinstance(self.scenario.data.source, UserDatasets) and any(
            loader != own.loader for loader in count_items_by_loader([self.shards[name]])
        )
        if has_other_loader or any(twin.training for twin in self.scenario.twins.values()):
            length = f"steps {own.steps}" if own.steps else f"epochs {own.epochs}"
            facts["training"] = f"{length}, batch {own.batch}, lr {own.lr:g}"
        return facts

    def _describe_data(self) -> DatasetInfo:
        data = self.scenario.data
        samples = self.catalogue.samples
        has_common_test = not (self.catalogue.classes_by_twin or self.scenario.runs_at_live_site)
        facts: DatasetInfo = {
            "use": get_policy_name(data.source),
            "split": get_policy_name(data.split),
            "synthetic": self.catalogue.synthetic,
            "classes": list(self.catalogue.classes),
            "images": len(samples),
            "patients": len({sample.patient for sample in samples}),
        }
        if data.source.reads_colour:
            facts["is_colour"] = True
        if self.catalogue.group != "patient":
            facts["group"] = self.catalogue.name_split_unit(has_volumes=data.source.has_volumes)
        if self.label_unit != "image":
            facts["unit"] = self.label_unit
            facts["cases"] = len(self.list_cases(samples))
            facts["pooling"] = self.describe_pooling()
            if self.compares_pooling:
                choice = f"{MEAN_POOLING} or, if cross-validation favours them, by"
                facts["pooling"] = f"{choice} {self.describe_pooling()}"
        facts["test"] = len(self.test_cases)
        if has_common_test:
            facts["tests"] = self._count_test_patients()
        if has_common_test and len(by_origin := self.count_labels_by_origin()) > 1:
            facts["site_labels"] = by_origin
        if self.tested_site:
            facts["tested_site"] = self.tested_site
        return facts | self._describe_test_images()

    def describe_pooling(self) -> str:
        """Describe how predictions for images that share a label are combined, or return ""."""
        pooling = self.scenario.choose_pooling(self.catalogue.classes)
        if pooling is None or self.label_unit == "image":
            return ""
        text = pooling.describe(self.catalogue.classes)
        if pooling.negative is not None and self.positive_class and self.positive_class[1]:
            return f"{text} (a guess: set evaluate.positive_class)"
        knowledge = self.scenario.knowledge
        if knowledge and knowledge.has_closed_form_head and not knowledge.compares_pooling:
            reason = self._explain_missing_key_slices()
            return f"{text}, which dilutes a finding in few slices ({reason})" if reason else text
        if self.scenario.task.choose_pooling(0) != pooling and pooling.negative is None:
            return f'{text}; to detect findings on only a few slices, name one class like "normal"'
        return text

    def _explain_missing_key_slices(self) -> str:
        """Explain why a closed-form head skips key-slice pooling, or "" if the task has none."""
        scenario = self.scenario
        pooling = scenario.task.choose_pooling(0)
        if pooling is None or pooling.share == 1:
            return ""
        if not scenario.sends_statistics_once:
            return "lda tries key slices only with method: gossip_lda"
        if scenario.privacy:
            return "key slices are not tried with privacy"
        return "key slices are not tried behind a secure sum; method: gossip_exact trains on them"

    def _count_test_patients(self) -> dict[str, dict[str, int]]:
        """Count the test patients of each twin's site and of each held-out site."""
        own = {name: shard.own_test for name, shard in self.acquired_shards.items()}
        left_out = {site: shard.test for site, shard in self.left_out_shards.items()}
        # Without patients, copies of an image share an ID, but each of them is tested.
        is_by_image = self.catalogue.group == "image" and not self.catalogue.has_split_groups
        return {
            kind: {
                site: len(test if is_by_image else {sample.patient for sample in test})
                for site, test in tests.items()
            }
            for kind, tests in (("own", own), ("left_out", left_out))
        }

    def _describe_twin(self, name: str) -> dict[str, Any]:
        if name not in self.shards:  # a twin of another site
            return {"neighbours": list(self.topology.neighbours(name, 0))}
        facts = describe_twin(
            self.shards[name],
            self.scanners[name],
            len(self.catalogue.classes),
            simulated=self.uses_simulated_scanners,
            permuted=name in self.scenario.data.permuted_labels,
        )
        labels = dict(zip(self.catalogue.classes, facts.pop("labels"), strict=True))
        source = self.scenario.data.source
        if source.has_masks or source.targets or (source.has_boxes and len(labels) > 2):
            labels = {}  # an image has no class, or several
        return {
            **facts,
            **self._describe_domain(name),
            **self._describe_computing(name),
            "labels": labels,
            "neighbours": list(self.topology.neighbours(name, 0)),
            "device": self.devices.get(name),
        }

    def _describe_domain(self, name: str) -> dict[str, object]:
        """Return a twin's domain and class names, if the data source is `domains`."""
        source = self.scenario.data.source
        if not isinstance(source, Domains) or self.scenario.pooled:
            return {}
        return {
            "domain": source.assign_domains(self.topology.names)[name],
            "classes": list(self.catalogue.classes_by_twin[name]),
            "left_out": name in self.held_out_twins,
        }

    def _describe_test_images(self) -> DatasetInfo:
        """Return the class, patient number and site number of each common test image.

        Patients are numbered from 0 in image order, so the numbers do not identify them. Sites are
        numbered in twin order. All folds of a cross-validation use the same patient numbers.
        """
        folds = self.scenario.data.folds
        # Segmentation scores each case. `compare` assigns these scores to sites.
        has_case_scores = "own_dice" in self.scenario.all_metrics
        if not (self.settings.save_predictions or folds or has_case_scores):
            return {}
        test = self.test_cases
        numbers = dict[str, int]()
        if folds:
            for sample in self.catalogue.samples:
                numbers.setdefault(sample.patient, len(numbers))
        patients = [numbers.setdefault(sample.patient, len(numbers)) for sample in test]
        if not (self.settings.save_predictions or has_case_scores):
            return {"test_patients": patients}
        sites = {
            sample.patient: site
            for site, shard in enumerate(self.acquired_shards.values())
            for sample in shard.own_test
        }
        facts: DatasetInfo = {"test_patients": patients}
        if self.settings.save_predictions:
            facts["test_labels"] = [int(sample.label) for sample in test]
        facts["test_sites"] = [sites.get(one.patient, len(self.acquired_shards)) for one in test]
        return facts

    def _describe_shares(self) -> StoredPlanInfo:
        if not self.settings.aggregator.requires_every_update:
            return {}
        seconds = {
            name: predict_training_time(self, self.layout, name, 0, max(1, len(shard.train)))
            for name, shard in self.shards.items()
        }
        note = describe_unequal_shares(predict_shares(self.topology, self.settings, seconds))
        return {"unequal_shares": note} if note else {}

    def _describe_cloud(self) -> CloudInfo | None:
        cloud = self.scenario.cloud
        if cloud is None or self.settings.cloud is None:
            return None
        facts: CloudInfo = {
            "use": get_policy_name(cloud.coordinator),
            "every": cloud.every,
            "wait": self.settings.cloud.wait,
        }
        if sampling := self.settings.sampling:
            facts["sampled"] = sampling.count
            facts["others_sleep"] = self.settings.unsampled_sleep
        if cloud.coordinator.is_asynchronous:
            facts["buffer"] = cloud.coordinator.count_buffered_uploads(len(self.topology.names))
        return facts

    def _describe_topology(self) -> TopologyInfo:
        topology = self.topology
        notes = [
            *self._note_duration(),
            *self._note_late_incidents(),
            *self._note_short_wait(),
            *self._note_invisible_faults(),
        ]
        if topology.kind == NO_GRAPH:
            return {"twins": len(topology.names), "notes": [*topology.notes, *notes]}
        rounds = 1 if topology.static else min(topology.period or SAMPLED_ROUNDS, SAMPLED_ROUNDS)
        # Imported here because it imports scipy, which would delay the start of Ray.
        from p2pftl.policies.spectrum import summarize_graph

        mixing = None if topology.weighted else self.scenario.mixing
        facts = summarize_graph([topology.graph(k) for k in range(rounds)], mixing)
        rule = get_policy_name(mixing) if mixing else "the edges' weights"
        own_notes = topology.notes
        if isinstance(self.scenario.partners, Selection):  # which may read any attribute of an edge
            rule = f"set by {get_policy_name(self.scenario.partners)}; with all neighbours: {rule}"
            own_notes = tuple(one for one in own_notes if not one.startswith(UNUSED_ON_EDGES))
        return self._describe_partners() | {
            "kind": topology.kind,
            **facts,
            "mixing": rule,
            "static": topology.static,
            "directed": topology.directed,
            "notes": [*own_notes, *facts["notes"], *notes],
        }

    def _describe_partners(self) -> TopologyInfo:
        """Say whether chosen neighbours send back, if twins choose among their neighbours."""
        partners = self.scenario.partners
        if partners.chooses_all or partners.chooses_none:
            return {}
        if isinstance(partners, Selection):
            asked = max(
                partners.count_peers(len(own)) for own in self.typical_receivers[0].values()
            )
            limit = "the predicted time is that of the slowest links"
            return {"partners": f"a twin asks up to {asked} neighbours for their models; {limit}"}
        reply = "do not send back"
        if has_mutual_partners(self.scenario, self.topology):
            reply = "send back"
        sent = fmean(len(own) for round in self.typical_receivers for own in round.values())
        models = f"a twin sends {sent:.1f} models per round on average"
        return {"partners": f"chosen neighbours {reply}; {models}"}

    def _note_duration(self) -> list[str]:
        """Return a note on whether `duration` or `rounds` is predicted to end the run."""
        duration = self.scenario.duration
        needed = self.cost["virtual_seconds"]
        if duration is None:
            return []
        if needed <= duration:
            return [f"the rounds are predicted to end before the duration of {duration:g} s"]
        return [
            f"the run ends at {duration:g} s, after about {duration / needed:.1%} of the predicted"
            " time. All predictions are for the full number of rounds"
        ]

    def _note_late_incidents(self) -> list[str]:
        """Return a note for each incident or attack after the predicted end of the run."""
        end = min(self.cost["virtual_seconds"], self.scenario.duration or math.inf)
        starts = [
            (incident["kind"], incident["at"]) for incident in self.simulated_network.timeline()
        ]
        starts += [("attack", attack.at) for attack in self.scenario.attacks]
        return [
            f"{codes.AFTER_END_OF_RUN} {kind} at {at:g} s may never happen: the run is"
            f" predicted to end at {end:.0f} s"
            for kind, at in starts
            if at > end
        ] + [
            f"{codes.AFTER_END_OF_RUN} {incident['kind']} in round {incident['at']:g} never"
            f" happens: the run ends with round {self.scenario.rounds}"
            for incident in self.simulated_network.describe_round_incidents()
            if incident["at"] > self.scenario.rounds
        ]

    def _note_short_wait(self) -> list[str]:
        """Return a warning if twins may time out before the cloud replies."""
        cloud = self.settings.cloud
        if cloud is None or cloud.wait > cloud.deadline:
            return []
        return [
            f"cloud.deadline {cloud.deadline:g} s is not below cloud.wait {cloud.wait:g} s: if one"
            " upload is lost, the other twins stop waiting before the cloud replies"
        ]

    def _note_invisible_faults(self) -> list[str]:
        return list_faults_without_image_effect(
            self.scenario, self.simulated_network, self.catalogue
        )

    def _list_edges(self) -> list[tuple[str, str, dict[str, float]]]:
        return [(a, b, self._describe_link(a, b)) for a, b in sorted(self.topology.graph(0).edges)]

    def _describe_link(self, a: str, b: str) -> dict[str, float]:
        link = self.simulated_network.link(a, b)
        return {"latency": link.latency, "bandwidth": link.bandwidth, "loss": link.loss}


def compile_plan(scenario: Scenario) -> Plan:
    """Build the run plan of a scenario. This imports torch, which takes about a second.

    Raises:
        ScenarioError: the scenario cannot run as written
        TopologyError: the topology cannot be built
        DataError: the data cannot be used
    """
    return build_plan_from_federation(build_federation(scenario))


@track_activity("building the network")
def build_plan_from_federation(
    federation: Federation,
    run_with_torch: Callable[[Callable[[], Any]], Any] = call,
    *,
    is_preview: bool = False,
) -> Plan:
    """Turn a federation into a run plan by inspecting its neural network with torch.

    Args:
        federation: participants, simulated network and studies of the run
        run_with_torch: calls a function in a process that has torch, by default the current one
        is_preview: whether the plan is only shown, so that public images are checked but not used

    Raises:
        P2pftlError: the network cannot be trained as the scenario specifies
    """
    scenario = federation.scenario
    network = _inspect_network(federation, run_with_torch)
    own_networks = {}
    for name in scenario.own_models:
        own = replace(scenario.for_twin(name), compute=network.compute)
        with locate_model_errors(name):
            own_networks[name] = _inspect_network(replace(federation, scenario=own), run_with_torch)
    devices = (
        run_with_torch(partial(describe_devices, scenario.device, dict(federation.scanners)))
        if scenario.device
        else {}
    )
    known = {item.name: getattr(federation, item.name) for item in fields(Federation)}
    plan = Plan(**known, **vars(network), devices=devices, own_networks=own_networks)
    if not scenario.releases_private_statistics:
        return plan
    return replace(plan, projection=_make_projection(plan, run_with_torch, is_preview=is_preview))


def _inspect_network(
    federation: Federation, run_with_torch: Callable[[Callable[[], Any]], Any]
) -> NetworkInfo:
    scenario = federation.scenario
    inspect = partial(
        inspect_network,
        scenario.task,
        federation.data_shape,
        scenario.learner_extension,
        scenario.compute,
        scenario.training,
    )
    policies = replace(scenario, sinks=(), files=frozenset())
    network: NetworkInfo = run_with_torch(attach_policy_files(inspect, policies))
    # Fail now, rather than during training, if the transfer policy does not fit the network.
    federation.transfer.plan(scenario.rounds - 1, network.layout)
    return network


def _make_projection(
    plan: Plan, run_with_torch: Callable[[Callable[[], Any]], Any], *, is_preview: bool
) -> Projection | None:
    """Load or compute the embedding projection for private class statistics."""
    scenario = plan.scenario
    assert scenario.privacy is not None
    if public := scenario.privacy.public:
        check_public_path(public)
    if public and public.endswith(".safetensors"):
        saved = read_projection(public, get_last_weight_shape(strip_extra_layout(plan.layout))[1])
        check_images_are_public(list_public_identities(saved), identify_samples(plan.catalogue))
        return saved
    if is_preview and not public:
        return None
    images = read_public_images(public, scenario.data.source)
    if public:
        check_images_are_public(images.identities, identify_samples(plan.catalogue))
    compute = partial(compute_projection, scenario.task, plan.data_shape, scenario.seed, images)
    return None if is_preview else record_origin(run_with_torch(compute), public, images)
