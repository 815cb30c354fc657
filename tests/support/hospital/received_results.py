"""Compute PACS results for received series."""

import threading
from typing import Any

from pydicom import dcmread

from p2pftl.hospital.pacs.answers.answerer import PacsResultProducer
from p2pftl.hospital.pacs.answers.compose import PacsResult
from tests.support.hospital.pacs_studies import TWIN, Bench, list_files


def answer(bench: Bench, meanwhile: Any = lambda: None) -> list[Any]:
    """Answer each series with one of its originals, and return all unsent answers."""

    def run(call: Any) -> Any:
        if not (folder := getattr(call.args[0], "folder", None)):
            return None  # the model is loaded
        made = PacsResult(min(folder.iterdir()).read_bytes(), None, 9001, "class", {"label": "a"})
        meanwhile()
        return made

    bench.store.query("REPLACE INTO serving VALUES (?, 'model', 0, this_experiment())", TWIN)
    answerer = PacsResultProducer(bench.store, run, lambda *_: None, threading.Event())
    while answerer.process_pending(0):
        pass
    return [*map(dcmread, list_files(bench.store.outgoing))]
