"""Public policy interfaces, their argument and return types, and the built-in policies.

To write a policy, import its base class from here: `from p2pftl.policies import Aggregator`. The
submodules contain the built-in policies. For example, `cloud` has the cloud's strategies and
`knowledge` has the knowledge transfer methods.

May import `twin` and the packages below it.
"""

from importlib import import_module

# Type checkers and editors read the same names from __init__.pyi.
_EXPORTS = {
    "core.events": ["Event", "Merged", "RunFinished", "SinkPolicy"],
    "core.metrics": ["ImageMetric", "Metric", "MetricSet", "metric"],
    "core.params": ["ParameterLayout", "Vector"],
    "core.plugins.requirements": ["Conflict", "Requires"],
    "core.utils.rng": ["make_generator"],
    "data.acquisition_settings": ["AcquisitionSettings"],
    "data.boxes": ["BoxCohort"],
    "data.cohort": [
        "Catalogue",
        "Cohort",
        "DataSource",
        "PatientSplit",
        "Sample",
        "Shard",
        "SiteSource",
        "TrueAnatomy",
    ],
    "data.volumes.cohort": ["Volume", "VolumeCohort"],
    "learning.algorithms.context": ["AlgorithmContext"],
    "learning.algorithms.interfaces": ["LocalAlgorithm", "SentValue"],
    "learning.config": ["TrainingConfig"],
    "learning.distillation.extension": ["ParameterExtension"],
    "learning.distillation.interfaces": ["DistillationPolicy", "NoDistillation", "Student"],
    "learning.interfaces": [
        "Batch",
        "CurrentData",
        "DistillationLoss",
        "LocalTrainingResult",
        "RoundWorkload",
        "Task",
        "Teacher",
    ],
    "learning.tasks.interfaces": ["DataShape", "TaskPolicy", "TwinSetup"],
    "learning.tasks.network_task": ["NetworkTask"],
    "learning.transfer": ["PartialTransfer", "Phase", "TrainingPlan", "Transfer"],
    "learning.training_round": ["TrainingRound"],
    "policies.attacks.interfaces": ["Attack", "AttackerView", "TriggerAttack"],
    "policies.robust": ["RobustAggregator"],
    "topology.graph": ["Topology", "TopologyPolicy", "build_static_topology", "resolve_twin_names"],
    "topology.incidents": [
        "ComputeSlowdown",
        "DeviceFault",
        "Effect",
        "Incident",
        "LinkDown",
        "LinkSlowdown",
        "NetworkSplit",
        "ParticipantDown",
    ],
    "twin.cloud_interfaces": [
        "Coordinator",
        "CoordinatorMemory",
        "CoordinatorReply",
        "Upload",
    ],
    "twin.exchange_policy": ["ExchangeCost", "ExchangePolicy"],
    "twin.interfaces": [
        "Aggregator",
        "Codec",
        "DecodedPayload",
        "DeviceStatus",
        "EdgeEnd",
        "Mixing",
        "Pace",
        "Partners",
        "RawCodec",
        "SharedModel",
        "WeightedUpdate",
    ],
    "twin.io": ["Receipt"],
    "twin.gossip": ["PlainExchange"],
    "twin.selection": ["Neighbour", "PeerView", "Selection"],
    "twin.transport.mailbox": ["ReceivedUpdate"],
    "twin.transport.messages": ["MessageHeader"],
    "twin.twin": ["Twin"],
    "twin.twin_parts": ["Exchange"],
}
_MODULES = {name: module for module, names in _EXPORTS.items() for name in names}
__all__ = sorted(_MODULES)


def __getattr__(name: str) -> object:
    """Import a public name lazily, because every built-in policy imports this package."""
    if name in _MODULES:
        return getattr(import_module(f"p2pftl.{_MODULES[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    """List the public names for completion, without importing them."""
    return __all__
