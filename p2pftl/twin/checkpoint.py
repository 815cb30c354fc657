"""Saved states of twins and the cloud, with models stored relative to the initial model.

After a crash, a twin restarts from its `TwinState`. A stopped run resumes from the complete
checkpoints of all participants (see `Peer.save_checkpoint`).
"""

import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.core.params import (
    ParameterLayout,
    Ranges,
    Vector,
    are_bitwise_equal,
    gather_ranges,
    merge_ranges,
    ranges_cover_whole_vector,
    scatter_ranges,
)
from p2pftl.core.utils.state_codec import join_byte_chunks, pack_state, unpack_state
from p2pftl.learning.interfaces import AlgorithmState, CurrentData, OptimizerState
from p2pftl.twin.absence import Attendance, Cause, CloudAttendance, LateTraining, RoundState
from p2pftl.twin.cloud_interfaces import CoordinatorMemory
from p2pftl.twin.interfaces import (
    AggregatorState,
    DecodedPayload,
    DeviceStatus,
    SharedModel,
    WeightedUpdate,
)
from p2pftl.twin.messaging import StartedTraining
from p2pftl.twin.peer_state import PEER_TYPES, PeerState
from p2pftl.twin.transport.mailbox import MailboxState, ReceivedUpdate, SeenMessages
from p2pftl.twin.transport.messages import MessageHeader
from p2pftl.twin.transport.round_proofs import RoundProof

EMPTY_VECTOR: Vector = np.empty(0, np.float32)


@dataclass(frozen=True)
class ModelDelta:
    """A model that stores only the parameters that differ from the common initial model.

    A frozen backbone therefore takes no additional memory per twin.

    Attributes:
        initial: all parameters of the initial model, read-only
        ranges: elements that may differ from the initial model
    """

    initial: Vector
    ranges: Ranges = ()
    values: Vector = field(default_factory=lambda: EMPTY_VECTOR)

    @property
    def vector(self) -> Vector:
        """The full read-only parameter vector, assembled from the initial and changed values."""
        if not self.ranges:
            return self.initial
        return scatter_ranges(self.initial, self.ranges, self.values)

    def replace_ranges(self, ranges: Ranges, values: Vector) -> ModelDelta:
        """Return a copy of the model with the parameters in `ranges` set to `values`."""
        if ranges == self.ranges:
            return replace(self, values=values)
        stored = merge_ranges(self.ranges, ranges)
        vector = scatter_ranges(self.vector, ranges, values)
        return ModelDelta(self.initial, stored, gather_ranges(vector, stored))

    def replace_vector(self, vector: Vector, layout: ParameterLayout) -> ModelDelta:
        """Return a copy of the model with all parameters set to `vector`.

        Tensors that have always been bitwise equal to their initial values are not stored.
        """
        changed = [
            (start, stop)
            for start, stop in layout.spans
            if start < stop
            and not self._stores(start, stop)
            and not are_bitwise_equal(vector[start:stop], self.initial[start:stop])
        ]
        stored = merge_ranges(self.ranges, tuple(changed))
        return ModelDelta(self.initial, stored, gather_ranges(vector, stored))

    def _stores(self, first: int, last: int) -> bool:
        return any(start <= first and last <= stop for start, stop in self.ranges)


def identify_initial_model(initial: Vector, layout: ParameterLayout) -> str:
    """Return an identifier of an initial model: the digest of its layout and a checksum."""
    return f"{layout.digest}-{zlib.crc32(np.ascontiguousarray(initial).data):08x}"


@dataclass(frozen=True)
class BestModel:
    """The model that scored best on a twin's validation data.

    Attributes:
        round: round after which the model was evaluated
        value: the model's score on the task's leading metric
        ranges: elements that may differ from the initial model
        peak: best value of any model so far; `value` is within its sampling error
    """

    round: int
    value: float
    ranges: Ranges
    values: Vector
    peak: float | None = None


@dataclass(frozen=True)
class LinkState:
    """Saved state of a simulated scanner link, which is restored by repeating the simulation.

    Attributes:
        t: virtual time that the simulation has reached, in seconds. -inf before the start.
        last_status: lifecycle, quality and QA status reported last, None before the first report
        log_hash: hash of the last entry of the device's log, "" without a device
        arrived: number of studies that have arrived
        shared, retracts: the fields of `SharedStudies`
    """

    t: float
    last_status: tuple[str, float, str] | None
    log_hash: str
    arrived: int
    shared: tuple[float, ...]
    retracts: bool


@dataclass(frozen=True)
class TwinState:
    """State from which a twin resumes after a crash.

    Attributes:
        incarnation: how many times the twin has started, counting the first start
        initial_model_id: see `identify_initial_model`
        ranges: elements that may differ from the initial model
        shared_ranges: elements that the twin shares with its peers
        mass: see `SharedModel`
        aggregator_state: `SharedModel.state`
        memory: state of the optimiser, None before the first local training
        incarnations: highest known incarnation of each peer
        device_link: see `ScannerLink.save_state`, None without a device and arriving studies
        best_model: the best model so far, None if there is none
        private_steps: steps of DP-SGD spent, see `PrivacyBudget`
        algorithm_state: the values that the twin's algorithms keep
        peers: the lasting part of `Peers.save_state`
    """

    incarnation: int
    completed: int
    initial_model_id: str
    size: int
    ranges: Ranges
    values: Vector
    shared_ranges: Ranges
    mass: float
    aggregator_state: AggregatorState
    memory: OptimizerState | None
    incarnations: Mapping[str, int]
    device_link: object = None
    best_model: BestModel | None = None
    private_steps: int = 0
    algorithm_state: AlgorithmState = field(default_factory=AlgorithmState)
    attendance: Attendance = field(default_factory=Attendance)
    peers: object = None

    @property
    def vector(self) -> Vector:
        """All parameters of the model.

        Raises:
            CheckpointError: E502 if the state contains only a part of them
        """
        if not ranges_cover_whole_vector(self.ranges, self.size):
            raise CheckpointError(
                codes.DAMAGED_STATE,
                "this saved state contains only the parameters that differ from the initial "
                "model, so it cannot be restored without that model",
                fix="run the scenario again",
            )
        return self.values

    def to_bytes(self) -> memoryview:
        """Serialize the state, see `p2pftl.core.utils.state_codec`."""
        return join_byte_chunks(pack_state(self))

    @classmethod
    def from_bytes(cls, data: bytes | memoryview) -> TwinState:
        """Deserialise a twin's state from the output of `to_bytes`.

        Raises:
            CheckpointError: E502 if it is damaged, E505 if it has another schema
        """
        state: TwinState = unpack_state(
            data, [cls, AlgorithmState, Attendance, BestModel, LateTraining, LinkState, PeerState]
        )
        return state


@dataclass(frozen=True)
class CloudState:
    """State from which the cloud resumes after a crash.

    Attributes:
        incarnations: highest known incarnation of each twin
        model: the latest aggregated value of each parameter, or NaN if there is none
        merged_round: round of the most recently aggregated uploads, initially -1
        lasting_values: each twin's last values, see `p2pftl.twin.lasting_values`
        counted_rounds: the round of each twin's last upload that the cloud has counted
    """

    completed: int
    incarnations: Mapping[str, int]
    memory: CoordinatorMemory
    model: Vector = field(default_factory=lambda: EMPTY_VECTOR)
    merged_round: int = -1
    attendance: CloudAttendance = field(default_factory=CloudAttendance)
    lasting_values: dict[str, Vector] = field(default_factory=dict)
    counted_rounds: dict[str, int] = field(default_factory=dict)

    def to_bytes(self) -> memoryview:
        """Serialize the state, see `p2pftl.core.utils.state_codec`."""
        return join_byte_chunks(pack_state(self))

    @classmethod
    def from_bytes(cls, saved: bytes | memoryview) -> CloudState:
        """Return the state that `to_bytes` saved.

        Raises:
            CheckpointError: E502 if it is damaged, E505 if it has another schema
        """
        state: CloudState = unpack_state(saved, [cls, CloudAttendance])
        return state


@dataclass(frozen=True, kw_only=True)
class TwinCheckpoint:
    """A twin's full checkpoint: its `TwinState` plus transient state such as the mailbox.

    Attributes:
        shared_model: the shared parameters. The vector is left empty if `state` has the same
            values.
        started_training: the local training in progress, without its data
        reported_cause: see `AbsenceRule`
        seq: number of messages sent in this incarnation
        last_merged: round in which each peer's update was merged last
        exchange: see `Exchange.save_state`
        attack_hooks: see `AttackHooks.save_state`
        peers: see `Peers.save_state`
    """

    state: TwinState
    shared_model: SharedModel
    started_training: StartedTraining | None
    current_round: RoundState | None
    recent_teachers: list[WeightedUpdate]
    reported_cause: Cause
    retired: bool
    seq: int
    last_merged: dict[str, int]
    mailbox: MailboxState
    round_proofs: list[RoundProof]
    exchange: object
    attack_hooks: object
    peers: object = None


@dataclass(frozen=True, kw_only=True)
class CloudCheckpoint:
    """Complete state of the cloud.

    Attributes:
        seq: number of messages sent in this incarnation
        uploads: the uploads that still await a reply, by twin
        latest_rounds: round of each twin's newest upload
        closes: the deadline for further uploads, in seconds
        buffer: the `UploadBuffer` of an asynchronous cloud
    """

    state: CloudState
    incarnation: int
    seq: int
    uploads: dict[str, ReceivedUpdate]
    latest_rounds: dict[str, int]
    closes: float
    mailbox: MailboxState
    round_proofs: list[RoundProof]
    buffer: object = None


PeerCheckpoint = TwinCheckpoint | CloudCheckpoint


CHECKPOINT_TYPES = (
    AlgorithmState,
    Attendance,
    BestModel,
    CloudAttendance,
    LateTraining,
    CloudCheckpoint,
    CloudState,
    CurrentData,
    DecodedPayload,
    DeviceStatus,
    LinkState,
    MailboxState,
    MessageHeader,
    ReceivedUpdate,
    RoundProof,
    RoundState,
    SeenMessages,
    SharedModel,
    StartedTraining,
    TwinCheckpoint,
    TwinState,
    WeightedUpdate,
    *PEER_TYPES,
)
"""The dataclasses in a `PeerCheckpoint`, without the `state_types` of a twin's parts."""
