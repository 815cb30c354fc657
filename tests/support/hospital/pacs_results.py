"""Compute and read the results that a node sends to a PACS."""

import operator
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from pydicom.dataset import Dataset

from p2pftl.hospital.pacs.answers.answerer import PacsResultProducer
from tests.support.hospital.answering import LoggedStore


def make_answerer(logged_store: LoggedStore, run: Any = operator.call) -> PacsResultProducer:
    return PacsResultProducer(logged_store.store, run, logged_store.say, threading.Event())


def answer_all(logged_store: LoggedStore, run: Any = operator.call) -> list[Path]:
    """Return the files of all queued answers."""
    answerer = make_answerer(logged_store, run)
    while answerer.process_pending(100.0):
        pass
    rows = logged_store.store.query("SELECT uid FROM answers WHERE state = 'queued' ORDER BY rowid")
    return [logged_store.store.outgoing / f"{row[0]}.dcm" for row in rows]


def walk(item: Dataset) -> Iterator[Dataset]:
    for child in item.get("ContentSequence", ()):
        yield child
        yield from walk(child)


def read_values(report: Dataset) -> dict[str, Any]:
    """Return the numbers and codes of a report by name."""
    values = {}
    for item in walk(report):
        name = item.ConceptNameCodeSequence[0].CodeMeaning
        if item.ValueType == "NUM":
            values[name] = float(item.MeasuredValueSequence[0].NumericValue)
        elif item.ValueType == "CODE":
            values[name] = item.ConceptCodeSequence[0].CodeMeaning
    return values
