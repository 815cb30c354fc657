"""The scenario keys, requirements and cost of `knowledge: lda` and `exchange: records`."""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, cast

from annotated_types import Ge, Interval

from p2pftl.core.params import MEMBER_COUNT, ParameterLayout, TensorKind, Vector
from p2pftl.core.plugins.requirements import Conflict, Requires
from p2pftl.gossip_lda.averaged import MEAN_RECORD, AveragedLdaLearner
from p2pftl.gossip_lda.checks import SuspectRule
from p2pftl.gossip_lda.contributor_flags import SLOT_LENGTH
from p2pftl.gossip_lda.estimator import Estimator
from p2pftl.gossip_lda.exchange import RecordExchange
from p2pftl.gossip_lda.factor_encoding import choose_entry_type
from p2pftl.gossip_lda.install_heads import HeadRule
from p2pftl.gossip_lda.learner import POOLING, PUBLIC_HEAD, SHARED_HEAD, LdaLearner, get_tensor
from p2pftl.gossip_lda.private.estimator import PrivateEstimator
from p2pftl.gossip_lda.private.evaluation import StatisticsAndScoresInput
from p2pftl.gossip_lda.private.exchange import PrivateRecordExchange
from p2pftl.gossip_lda.private.statistics import get_noisy_statistics_shapes
from p2pftl.gossip_lda.record import RecordFormat, TargetKind
from p2pftl.gossip_lda.record_store import HEAD_BYTES
from p2pftl.gossip_lda.replication import KINDS
from p2pftl.gossip_lda.secure_sum import ClassStatisticsInput
from p2pftl.gossip_lda.statistics import SharingLimits, SiteStatistics
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.distillation.extension import ParameterExtension, strip_extra_layout
from p2pftl.learning.distillation.interfaces import require_task
from p2pftl.learning.lda.class_statistics import get_last_weight_shape
from p2pftl.learning.lda.projection import count_projected_dims
from p2pftl.learning.lda.ridge import Penalty
from p2pftl.learning.privacy.settings import Privacy, make_privacy_leak_conflict
from p2pftl.learning.tasks.interfaces import TwinSetup
from p2pftl.learning.tasks.multilabel.policy import Multilabel
from p2pftl.learning.tasks.regression.policy import Regression
from p2pftl.learning.transfer import Head, Phase, TrainingPlan
from p2pftl.policies.aggregators import WeightedMean
from p2pftl.policies.codecs import Dense
from p2pftl.policies.exchanges.tree_parts import rank_root_candidates
from p2pftl.policies.network_files import OutageTable
from p2pftl.policies.partners import AllNeighbours, NoPartners
from p2pftl.topology.flooding import predict_flooding_time
from p2pftl.topology.incidents import Absences, Crash, CutLink, Leave, Outage, Partition
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.twin.exchange_policy import ExchangeCost, ExchangePolicy
from p2pftl.twin.interfaces import Codec, RawCodec
from p2pftl.twin.secure_aggregation.tree import TreeSum
from p2pftl.twin.twin import Twin
from p2pftl.twin.twin_parts import Exchange

if TYPE_CHECKING:
    import networkx as nx

    from p2pftl.learning.tasks.classification.task import ClassificationLearner

STUDY_PENALTY_FACTOR = 0.3  # a mean over slices is less noisy than one image
MANY_TWINS = 1000  # about here, a round of the tree sum sends half as much as the records
_USE_TREE_SUM = (
    "every twin gets every record, so the traffic grows with the square of the number of twins."
    " The tree sum grows linearly, but has no peer weights or checks, and allows no absent twins:"
    " use method: gossip_exact with knowledge: lda"
)
TREE_FORGETS_STATISTICS = (
    "a tree carries only sums, so lda would lose the statistics of a twin that is absent",
    "use method: gossip_lda, which gives the same head with"
    " exchange: {head: shared, suspects: ignore}",
)


def _has_absences(scenario: Any) -> bool:
    kinds = (Absences, Crash, CutLink, Leave, Outage, OutageTable, Partition)
    return any(isinstance(incident, kinds) for incident in scenario.incidents)


@dataclass(frozen=True)
class LdaHead(ParameterExtension):
    """Closed-form head: solve a ridge regression on all twins' embedding statistics.

    Each twin sends its image count and sum of embeddings per class, and the sum of the embeddings'
    outer products. These statistics add up over twins, so the head is not biased towards one twin's
    frequent classes. `method: gossip_lda` gives every twin the exact sum. A server or the tree of
    `gossip_exact` can add the statistics too. The head needs `transfer: head`, and works for
    classes, several labels and regression.

    Attributes:
        shrink: a fixed shrinkage of the covariance matrix, where 1 leaves only its diagonal. null
            uses the ridge penalty, which corresponds to features / (features + images) and hardly
            penalises covariates.
        min_patients: minimum number of patients in a twin's statistics, and in the difference
            between two versions of them. Above 1, a class with only one or two patients is also
            withheld. Cannot be combined with `privacy`.
        min_images_per_class: minimum number of images that a twin needs of a class to include that
            class in its statistics. Images that share a label count as one.
        privacy: differential privacy settings, or None for exact statistics. Not a scenario key.
        kind: the kind of targets of the task. Not a scenario key.
        sends_records: whether the exchange carries the statistics. Otherwise they are averaged like
            parameters. Not a scenario key.
        sends_factors: whether they are sent without noise and masks. Not a scenario key.
        compares_pooling: whether key slices may compete with the mean over a study. Not a scenario
            key.
        rescan: the value of `training.rescan`. Not a scenario key.
    """

    shrink: Annotated[float, Interval(gt=0, le=1)] | None = None
    min_patients: Annotated[int, Ge(1)] = 1
    min_images_per_class: Annotated[int, Ge(1)] = 1
    privacy: Privacy | None = field(default=None, metadata={"key": False})
    kind: TargetKind = field(default="classes", metadata={"key": False})
    sends_records: bool = field(default=False, metadata={"key": False})
    sends_factors: bool = field(default=False, metadata={"key": False})
    compares_pooling: bool = field(default=False, metadata={"key": False})
    rescan: float = field(default=0.0, metadata={"key": False})

    prefix = "lda."
    uses_embeddings = has_closed_form_head = True
    lazy_imports: ClassVar[tuple[str, ...]] = (
        "scipy.linalg",
        "scipy.special",
        "p2pftl.gossip_lda.learner",
    )

    @property
    def disclosure(self) -> str:  # type: ignore[override]
        sums = (
            "images per class, and sums of their embeddings and of the embeddings' outer products"
        )
        if self.kind == "labels":
            sums = f"for each label, {sums}"
        if self.kind == "values":
            sums = "the number of images, and sums of their embeddings, values and all products"
        sums += " (a study with one label counts as one image, the mean of its slices)"
        if self.privacy:
            return f"{sums}: projected, clipped for each {self.privacy.unit}, with noise, and once"
        if self.rescan:
            sums += "; the products include each embedding's change under a random rescan"
        if self.compares_pooling:
            sums += (
                "; for such studies also the same sums of single slices (all slices of negative"
                " studies, and the highest-scoring slices of the others), and the held-out log"
                " losses of both kinds of sums"
            )
        return (
            f"{sums}; with fewer images than features these reveal the span of the embeddings, and"
            " with one image of a class its embedding; with min_patients 1, differences of versions"
            " can show single images"
        )

    @property
    def requires(self) -> tuple[Requires, ...]:
        return (
            require_task(
                lambda task: _get_target_kind(task) is not None,
                "lda fits one prediction per image, so it requires classification, multilabel or"
                " regression",
            ),
            Requires(
                "codec",
                lambda codec: isinstance(codec, Dense),
                "lda inverts a matrix of the received values, which this codec rounds",
                "use codec: dense",
            ),
            *super().requires,
        )

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        if scenario.uses_gossip and scenario.exchange is None:
            problem = "lda needs the sum of all twins, but this method averages with neighbours"
            fix = "use method: gossip_lda, gossip_exact or fedavg, or knowledge: null"
            yield Conflict("knowledge", problem, fix)
        if scenario.averages_statistics_in_tree and _has_absences(scenario):
            yield Conflict("knowledge", *TREE_FORGETS_STATISTICS)
        if not scenario.transfer.trains_only_head:
            problem = "lda needs frozen features, but this scenario trains the backbone"
            yield Conflict("knowledge", problem, "use transfer: head, or knowledge: null")
        if self.kind == "values" and scenario.task.huber:
            yield Conflict("task.huber", "the closed-form head always minimises the squared error")
        if self.privacy and self.kind != "classes":
            problem = "gossip_lda supports privacy only for classification"
            fix = "use method: gossip_exact, which trains with DP-SGD, or remove privacy"
            yield Conflict("privacy", problem, fix)
        for key in ("min_images_per_class", "min_patients"):
            if self.privacy and getattr(self, key) > 1:
                leak = f"with {key}, one patient could decide whether statistics are sent"
                yield make_privacy_leak_conflict(f"knowledge.{key}", leak, "leave it out")
        if self.privacy and self.rescan:
            leak = "the rescans would add unclipped terms to each patient's statistics"
            yield make_privacy_leak_conflict("training.rescan", leak, "use model.blur: 1 instead")
        if self.privacy and self.shrink is not None:
            problem = (
                "with privacy, the shrinkage is derived from the noise level, so it cannot be set"
                " by hand"
            )
            yield Conflict("knowledge.shrink", problem)

    def adapt_to_scenario(self, scenario: Any) -> LdaHead:
        # The organiser of a live federation has no data, so this cannot depend on the labels.
        pooling = scenario.task.choose_pooling(0)
        kind = _get_target_kind(scenario.task) or "classes"
        has_key_slices = pooling is not None and (
            pooling.share < 1 if kind == "labels" else pooling.negative is not None
        )
        is_plain = not (scenario.privacy or scenario.secure_aggregation)
        return replace(
            self,
            compares_pooling=scenario.sends_statistics_once and is_plain and has_key_slices,
            privacy=scenario.privacy if scenario.sends_statistics_once else None,
            kind=kind,
            rescan=scenario.training.rescan,
            sends_factors=scenario.sends_statistics_once and is_plain,
            sends_records=scenario.sends_statistics_once,
        )

    def get_record_format(self, layout: ParameterLayout) -> RecordFormat:
        """Return the format of the records for a model's last layer."""
        outputs, width, *_ = get_last_weight_shape(strip_extra_layout(layout))
        if not self.privacy:
            entry_type = choose_entry_type(self.shrink)
            return RecordFormat(
                self.kind, outputs, width, entry_type=entry_type, rescan=self.rescan
            )
        shapes = get_noisy_statistics_shapes(outputs, count_projected_dims(width))
        return RecordFormat(self.kind, outputs, width, sum(map(math.prod, shapes)))

    def equivalent_samples(self, seen: int, held: int) -> int:
        return super().equivalent_samples(seen, 2 * held if self.rescan else held)

    def count_sent_values(self, shared: int, layout: ParameterLayout) -> int:
        return self.get_record_format(layout).size if self.sends_records else shared

    def count_sent_bytes(self, layout: ParameterLayout, rows: int | None) -> int | None:
        if not self.sends_factors:
            return None
        return HEAD_BYTES + self.get_record_format(layout).count_factor_bytes(rows)

    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        record_format = self.get_record_format(layout)
        head = record_format.outputs, record_format.width + 1  # the last column is the bias
        shapes = {SHARED_HEAD: head, PUBLIC_HEAD: head, POOLING: (record_format.blocks,)}
        kinds: tuple[TensorKind, ...] = tuple("weight" for _ in shapes)
        if not self.sends_records:
            shapes[MEMBER_COUNT] = (1,)
            shapes[MEAN_RECORD] = (record_format.size,)
            kinds += ("sum", "sum")
        groups = (layout.depth - 1,) * len(shapes)
        return ParameterLayout(tuple(shapes), tuple(shapes.values()), kinds, groups)

    def read_pooling_choices(self, vector: Vector, layout: ParameterLayout) -> tuple[bool, ...]:
        return tuple(map(bool, get_tensor(vector, layout, POOLING)))

    def without_exchange(self) -> LdaHead:
        """Return the policy for a baseline in which twins exchange nothing.

        The baseline keeps the LDA head, so that the head's benefit is not credited to the exchange.
        Nothing is sent, so the minimum counts are lifted.
        """
        return replace(self, min_patients=1, min_images_per_class=1)

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        model = strip_extra_layout(layout)
        head = model.names_in_groups(model.depth - 1)
        return TrainingPlan(
            Phase(head, epochs=0), () if self.sends_records else (MEMBER_COUNT, MEAN_RECORD)
        )

    def extend_task(
        self, task: ClassificationLearner, layout: ParameterLayout, setup: TwinSetup
    ) -> LdaLearner:
        model = task, self, layout, self.get_record_format(layout)
        limits = SharingLimits(self.min_patients, self.min_images_per_class, setup.ledger)
        make_estimator = partial(self._make_estimator, setup)
        if self.sends_records:
            return LdaLearner(*model, limits, make_estimator)
        return AveragedLdaLearner(*model, limits, make_estimator)

    def _make_estimator(self, setup: TwinSetup, statistics: SiteStatistics) -> Estimator:
        spec = setup.data.model
        # A twin at a PACS is built before its first studies arrive.
        has_studies = setup.has_study_labels or bool(statistics.site.images.bags)
        factor = STUDY_PENALTY_FACTOR if has_studies else 1.0
        penalty = Penalty(self.shrink, covariates=spec.covariate_width, factor=factor)
        if self.privacy:
            return PrivateEstimator(
                setup.name,
                statistics,
                penalty,
                privacy=self.privacy,
                planned_projection=setup.projection,
                seed=setup.seed,
            )
        # A volume's embedding holds maxima over its slices.
        is_normalised = spec.embedding != "last" and not (spec.volume_slices or spec.covariates)
        return Estimator(setup.name, statistics, penalty, is_normalised, has_studies)


@dataclass(frozen=True)
class Records(ExchangePolicy):
    """Send all class statistics to every twin, so each can fit the head of the pooled data.

    Among five or more sites, no site weighs more than all others together. If this cap acts, the
    head differs from that of the pooled data, and a note says so.

    Attributes:
        suspects: how to treat a suspect site, meaning one whose removal makes the other sites
            predict each other's data much better. `name` only reports it. `drop` excludes it, and
            also caps the weight of every site at twice the median number of images. An honest site
            with an unusual scanner can be a suspect. `ignore` looks for no suspects and caps no
            weight, so the shared head is always that of the pooled data.
        head: which head each twin uses. With `best`, each twin weighs every peer's statistics by
            how well they predict its own patients, and leaves out peers that make its head worse
            than training alone. With `shared`, it uses the shared head, even if a forger harms it.
    """

    suspects: SuspectRule = "name"
    head: HeadRule = "best"

    filters_updates: ClassVar[bool] = False
    has_secure_sum: ClassVar[bool] = True
    secure_values_per_twin: ClassVar[int] = SLOT_LENGTH
    needs_both_directions: ClassVar[bool] = True
    releases_once: ClassVar[bool] = True
    under_attack: ClassVar[str] = (
        "impossible records are excluded; suspects are left out only with exchange.suspects: drop"
    )
    disclosure: ClassVar[str] = (
        "these statistics, and number and log loss of the held-out images of each class, to all"
        " members, not only in a sum"
    )
    requires: ClassVar[tuple[Requires, ...]] = (
        Requires(
            "knowledge",
            lambda knowledge: isinstance(knowledge, LdaHead),
            "the records exchange carries the class statistics of an LDA head",
            "use knowledge: lda",
        ),
        Requires(
            "transfer",
            lambda transfer: isinstance(transfer, Head),
            "class statistics of different twins can be added only if the features are frozen",
            "use transfer: head, or method: gossip_exact to train the network",
        ),
        Requires(
            "pace",
            lambda pace: pace.lockstep,
            "twins must wait for each other's class statistics, but this pace never waits",
            "use pace: synchronous, which still forwards statistics immediately",
        ),
        Requires(
            "partners",
            lambda partners: isinstance(partners, AllNeighbours | NoPartners),
            "class statistics reach each twin only once, so fewer partners would only delay them",
            "use partners: all",
        ),
        Requires(
            "fine_tune", 0, "the LDA head is computed in closed form and cannot be fine-tuned"
        ),
        Requires("cloud", None, "the records exchange runs between twins and does not use a cloud"),
        Requires(
            "aggregator",
            WeightedMean(),
            "the records exchange validates and adds class statistics without an aggregator",
            "leave it out; see exchange.suspects",
        ),
    )

    def list_codecs(self, codec: Codec) -> Mapping[str, Codec]:
        return dict.fromkeys(("update", *KINDS), RawCodec())

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        if self.suspects == "drop" and (scenario.privacy or scenario.secure_aggregation):
            problem = "suspect sites cannot be detected with privacy or secure aggregation"
            yield Conflict("exchange.suspects", problem)

    def build(self, twin: Twin, round_trip: Callable[[str], float]) -> Exchange[Any]:
        privacy = cast(LdaHead, twin.settings.knowledge).privacy
        if twin.settings.secure_aggregation:
            evaluates = privacy and privacy.evaluate
            build_summand = StatisticsAndScoresInput if evaluates else ClassStatisticsInput
            summand = build_summand(twin, self.head)
            return TreeSum(twin, summand, rank_root_candidates(twin.topology.graph()))
        build_exchange = PrivateRecordExchange if privacy else RecordExchange
        return build_exchange(twin, round_trip, self.suspects, self.head)

    def predict_transfer_time(self, network: SimulatedNetwork, size: int) -> float:
        return predict_flooding_time(network, size)

    def predict_cost(self, graph: nx.Graph[str], rounds: int, payload_bytes: int) -> ExchangeCost:
        import networkx as nx

        twins = len(graph)
        edges = 2 * graph.number_of_edges()
        parts = [graph.subgraph(part) for part in nx.connected_components(graph)]
        records = sum(len(part) * (len(part) - 1) for part in parts)
        hops = max(nx.approximation.diameter(part, seed=0) for part in parts)
        description = (
            f"each twin gets every other twin's record once (small ones share a message), and keeps"
            f" {twins * payload_bytes / 1e6:,.1f} MB; a record can reveal a small site's embeddings"
        )
        waves = 1 + min(rounds, 2)  # the statistics, the first calibration and the last
        small = (waves - 1) * records + 2 * edges * (rounds + waves * hops)
        # Twins wait for two waves. Each hop takes an inventory, a request and the reply.
        small_hops = 5 * hops + rounds - 1
        notes = (_USE_TREE_SUM,) if twins >= MANY_TWINS else ()
        return ExchangeCost(records, small, hops, description, notes, small_hops)


def _get_target_kind(task: Any) -> TargetKind | None:
    """Return the kind of targets of a task, or None if a ridge cannot predict them."""
    if task.is_classifier:
        return "classes"
    if isinstance(task, Multilabel):
        return "labels"
    return "values" if isinstance(task, Regression) else None
