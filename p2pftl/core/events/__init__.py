"""Event types that record everything that happens in a run.

Everything a user sees (live view, report, metrics) is computed from this stream. Events
hold no wall-clock time, so the digest of the stream identifies the run.

May import `plugins`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import fields
from operator import itemgetter
from typing import Any

import msgpack

from p2pftl.core.events.base import Event as Event
from p2pftl.core.events.base import SinkPolicy as SinkPolicy
from p2pftl.core.events.exchange import CloudMerged as CloudMerged
from p2pftl.core.events.exchange import CloudMissed as CloudMissed
from p2pftl.core.events.exchange import Merged as Merged
from p2pftl.core.events.exchange import MessageReceived as MessageReceived
from p2pftl.core.events.exchange import MessageRefused as MessageRefused
from p2pftl.core.events.exchange import MessageSent as MessageSent
from p2pftl.core.events.exchange import PeersWeighted as PeersWeighted
from p2pftl.core.events.exchange import PoolingChosen as PoolingChosen
from p2pftl.core.events.exchange import RecordsMerged as RecordsMerged
from p2pftl.core.events.exchange import ScoresSummed as ScoresSummed
from p2pftl.core.events.exchange import SecureSumAborted as SecureSumAborted
from p2pftl.core.events.exchange import SecureSumCompleted as SecureSumCompleted
from p2pftl.core.events.exchange import TotalsChecked as TotalsChecked
from p2pftl.core.events.exchange import UpdateRefused as UpdateRefused
from p2pftl.core.events.exchange import UpdatesRelayed as UpdatesRelayed
from p2pftl.core.events.learning import MergeRejected as MergeRejected
from p2pftl.core.events.learning import ModelObserved as ModelObserved
from p2pftl.core.events.learning import PredictionsRecorded as PredictionsRecorded
from p2pftl.core.events.learning import PrivacySpent as PrivacySpent
from p2pftl.core.events.learning import RoleChanged as RoleChanged
from p2pftl.core.events.learning import RoundDone as RoundDone
from p2pftl.core.events.learning import Scored as Scored
from p2pftl.core.events.learning import TrainingCarriedOver as TrainingCarriedOver
from p2pftl.core.events.learning import TrainingChecked as TrainingChecked
from p2pftl.core.events.learning import TrainingFinished as TrainingFinished
from p2pftl.core.events.learning import TrainingRejected as TrainingRejected
from p2pftl.core.events.learning import TrainingStarted as TrainingStarted
from p2pftl.core.events.learning import TwinDone as TwinDone
from p2pftl.core.events.learning import TwinReady as TwinReady
from p2pftl.core.events.learning import fits_prediction_limit as fits_prediction_limit
from p2pftl.core.events.run import Crashed as Crashed
from p2pftl.core.events.run import DurationReached as DurationReached
from p2pftl.core.events.run import IncidentBegan as IncidentBegan
from p2pftl.core.events.run import IncidentEnded as IncidentEnded
from p2pftl.core.events.run import Notice as Notice
from p2pftl.core.events.run import Revived as Revived
from p2pftl.core.events.run import RunFinished as RunFinished
from p2pftl.core.events.run import RunPlanned as RunPlanned
from p2pftl.core.events.run import StoppedEarly as StoppedEarly
from p2pftl.core.events.run import TwinLost as TwinLost
from p2pftl.core.events.run import TwinReported as TwinReported
from p2pftl.core.events.scanner import DeviceChanged as DeviceChanged
from p2pftl.core.events.scanner import DeviceLogged as DeviceLogged
from p2pftl.core.events.scanner import StudiesArrived as StudiesArrived
from p2pftl.core.events.scanner import StudiesWithdrawn as StudiesWithdrawn
from p2pftl.core.events.scanner import UpdateWithheld as UpdateWithheld
from p2pftl.core.formats.runs import DIGESTED_CONSTANTS, EVENT_LOG

EVENT_TYPES: dict[str, type[Event]] = {kind.__name__: kind for kind in Event.__subclasses__()}

_SCALARS = frozenset({type(None), bool, int, float, str, bytes})
_FIELDS = {kind: sorted(item.name for item in fields(kind)) for kind in EVENT_TYPES.values()}
_DIGEST_FIELDS = {
    kind: sorted(item.name for item in fields(kind) if item.metadata.get("digest", True))
    for kind in EVENT_TYPES.values()
}
_SPARSE_FIELDS = {  # left out while they are false, which is their default
    kind: [item.name for item in fields(kind) if item.metadata.get("sparse")]
    for kind in EVENT_TYPES.values()
}


def pack_event(event: Event) -> bytes:
    """Return the canonical bytes of `event`: msgpack of [kind, {field: value}], keys sorted."""
    return _pack_fields(event, _FIELDS[type(event)], {})


def restore_event(kind: str, content: dict[str, Any], found: int) -> Event:
    """Build an event from its stored fields, which have the event log's format `found`.

    Raises:
        KeyError, TypeError: if the kind or a field is unknown
    """
    content = EVENT_LOG.convert(content, found, "", kind)
    return EVENT_TYPES[kind](**content)


def serialize_for_run_hash(event: Event, packed: bytes) -> bytes:
    """Return the serialised fields of an event that count towards the hash of the run."""
    if isinstance(event, RoleChanged):
        return b""
    names = _DIGEST_FIELDS[type(event)]
    constants = DIGESTED_CONSTANTS.get(type(event).__name__, {})
    if names == _FIELDS[type(event)] and not constants:
        return packed
    return _pack_fields(event, names, constants)


def _pack_fields(event: Event, names: Sequence[str], constants: Mapping[str, object]) -> bytes:
    values = vars(event)
    content = {
        name: one if type(one := values[name]) in _SCALARS else _sort_keys(one) for name in names
    }
    for name in _SPARSE_FIELDS[type(event)]:
        if not content[name]:
            del content[name]
    content = _sort_keys({**constants, **content}) if constants else content
    packed: bytes = msgpack.packb([type(event).__name__, content], use_bin_type=True)
    return packed


def _sort_keys(value: Any) -> Any:
    # Nearly all values are scalars, for which a call would take most of an event's time.
    if isinstance(value, dict | Mapping):
        items = sorted(value.items(), key=itemgetter(0))
        return {key: one if type(one) in _SCALARS else _sort_keys(one) for key, one in items}
    if isinstance(value, list | tuple):
        return [one if type(one) in _SCALARS else _sort_keys(one) for one in value]
    return value
