"""Byzantine-robust aggregation on the server, using the rules of `p2pftl.policies.robust`."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import ParameterLayout
from p2pftl.core.plugins.registry import NestedPolicy
from p2pftl.policies.robust import GeometricMedian, RobustAggregator
from p2pftl.twin.cloud_interfaces import Coordinator, CoordinatorMemory, CoordinatorReply, Upload
from p2pftl.twin.interfaces import Aggregator


@dataclass(frozen=True)
class RobustCloud(Coordinator):
    """Aggregate uploads by a Byzantine-robust rule, ignoring the sample counts they claim.

    Only uploads with the most frequent set of layers are merged. If there are too few for the rule,
    the cloud does not reply. Each upload's weight is reported as the metric `weight_TWIN`.

    Attributes:
        rule: the robust aggregator and its settings: median, trimmed_mean, krum, nnm or
            geometric_median
    """

    rule: Annotated[Aggregator, NestedPolicy("aggregator")] = field(default_factory=GeometricMedian)

    requires = RobustAggregator.requires

    def __post_init__(self) -> None:
        if not isinstance(self.rule, RobustAggregator):
            raise ScenarioError(
                codes.CONFLICTING_SETTINGS,
                "the cloud's `rule` must be a Byzantine-robust aggregator",
                fix="allowed: geometric_median, krum, median, nnm, trimmed_mean",
            )

    @property
    def robust_rule(self) -> Aggregator:
        return self.rule

    def discount_attackers(self, refused: int) -> RobustCloud:
        """Return a copy that expects one attacker fewer for each upload already rejected."""
        return RobustCloud(self.rule.discount_attackers(refused))

    def aggregate(
        self, uploads: Mapping[str, Upload], layout: ParameterLayout, memory: CoordinatorMemory
    ) -> CoordinatorReply:
        rule = self.rule
        assert isinstance(rule, RobustAggregator)
        ranges, _ = Counter(uploads[name].ranges for name in sorted(uploads)).most_common(1)[0]
        names = sorted(name for name, upload in uploads.items() if upload.ranges == ranges)
        if len(names) <= rule.needed:
            return CoordinatorReply({}, memory)
        merged, shares = rule.combine([uploads[name].values for name in names])
        figures = {f"weight_{name}": float(part) for name, part in zip(names, shares, strict=True)}
        return CoordinatorReply(dict.fromkeys(names, merged), memory, metrics=figures)
