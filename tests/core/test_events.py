"""Test the canonical encoding of events, and the errors of decoding."""

import dataclasses
from pathlib import Path
from typing import Any, get_type_hints

import msgpack
import pytest

from p2pftl.core import events
from p2pftl.core.events import EVENT_TYPES, Event, Merged, RunPlanned, Scored, pack_event
from p2pftl.policies.pace import Synchronous
from tests.support.toys import make_faulty_run, simulate

EXAMPLES: dict[Any, Any] = {
    float: 1.5,
    int: 3,
    str: "ct-02",
    bool: True,
    float | None: None,
    tuple[str, ...]: ("a", "b"),
    tuple[int, ...]: (4, 0),
}


def unpack_event(data: bytes) -> Event:
    kind, fields = msgpack.unpackb(data, use_list=False)
    return EVENT_TYPES[kind](**fields)


def example(kind: type[Event]) -> Event:
    hints = get_type_hints(kind)
    return kind(
        **{
            field.name: EXAMPLES.get(hints[field.name], {"b": 1.0, "a": 2.0})
            for field in dataclasses.fields(kind)
        }
    )


def test_every_event_type_is_registered_and_frozen() -> None:
    defined = {
        name
        for name, kind in vars(events).items()
        if isinstance(kind, type) and issubclass(kind, Event) and kind is not Event
    }
    assert defined == set(EVENT_TYPES)
    assert all(kind.__dataclass_params__.frozen for kind in EVENT_TYPES.values())


@pytest.mark.parametrize("kind", EVENT_TYPES.values(), ids=lambda kind: kind.__name__)
def test_every_event_type_round_trips_through_msgpack(kind: type[Event]) -> None:
    event = example(kind)
    assert unpack_event(pack_event(event)) == event
    assert pack_event(unpack_event(pack_event(event))) == pack_event(event)


def test_events_of_full_run_round_trip_through_msgpack(tmp_path: Path) -> None:
    for event in simulate(make_faulty_run(pace=Synchronous(4.0)), tmp_path).events:
        assert unpack_event(pack_event(event)) == event


def test_event_encoding_is_independent_of_dict_insertion_order() -> None:
    first = Merged(t=1.0, twin="a", round=0, weights={"b": 0.5, "c": 0.25}, staleness=0.0)
    second = Merged(t=1.0, twin="a", round=0, weights={"c": 0.25, "b": 0.5}, staleness=0.0)
    assert pack_event(first) == pack_event(second)
    nested = [
        RunPlanned(
            t=0.0, name="n", seed=1, rounds=1, classes=(), synthetic=True, facts={"x": [facts]}
        )
        for facts in ({"a": 1, "b": 2}, {"b": 2, "a": 1})
    ]
    assert pack_event(nested[0]) == pack_event(nested[1])


def test_event_round_trip_preserves_none_metrics() -> None:
    event = Scored(
        t=1.0,
        twin="a",
        round=0,
        split="test",
        metrics={"auroc": None, "confusion": ((1, 2), (3, 4))},
    )
    assert unpack_event(pack_event(event)) == event
