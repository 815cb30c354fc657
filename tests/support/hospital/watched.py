"""The command p2pftl, which writes down what a node computes and sends, and dies when told to.

Both happen in the working folder. What is written is in the clear, unlike what the node stores.
"""

import json
import os
import pickle
import signal
import sqlite3
import sys
import threading
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from tests.support.hospital.tap import Wrappers, hash_image

SEEN_FOLDER, KILL_FILE = "seen", "kill.json"
SUM = "p2pftl.twin.secure_aggregation"
MOMENTS = {
    "roll call": f"{SUM}.contributor:Contributor.volunteer_for_round",
    "masked": f"{SUM}.contributor:mask_values",
    "booked": "p2pftl.hospital.privacy.twin_ledger:TwinLedger.charge_privacy_budget",
    "answered": f"{SUM}.contributor:Contributor.answer",
    "total": f"{SUM}.contributor:Contributor.store_sum_result",
}
"""Functions whose success the kill may follow, in the order of a sum."""


def write_down(kind: str, *content: object) -> None:
    part = Path(SEEN_FOLDER, f"{os.urandom(8).hex()}.part")
    part.write_bytes(pickle.dumps(content))
    part.rename(part.with_suffix(f".{kind}"))


def read_booked_marks() -> set[bytes]:
    """Return the marks of all patients whom the ledger on disk has charged."""
    with closing(sqlite3.connect("site/privacy/ledger.sqlite", timeout=60)) as ledger:
        return {
            mark
            for (mark,) in ledger.execute("SELECT mark FROM marks JOIN charges USING (patient)")
        }


def watch() -> list[tuple[str, Callable[..., Any]]]:
    """Return wrappers that write down each masked value with its images, and each message."""
    images: dict[str, tuple[bytes, ...]] = {}  # of the value that was computed last

    def remember_images(cohort: Any, rows: Any) -> None:
        images.clear()
        for row in rows.nonzero()[0]:
            images[hash_image(cohort.pixels[row])] = cohort.identities[row].images

    def compute(function: Any, twin: Any, rows: Any, noise_share: float) -> Any:
        remember_images(twin.task.base.cohort("train", twin.get_data()), rows)
        return function(twin, rows, noise_share)

    def release_scores(function: Any, summand: Any, *arguments: Any) -> Any:
        _, cohort, rows, _ = arguments
        remember_images(cohort, rows)
        return function(summand, *arguments)

    def mask(function: Any, values: Any, roster: Any, keys: Any, *others: Any) -> Any:
        words = function(values, roster, keys, *others)
        write_down("masked", keys.name, roster, words, images)
        return words

    def encrypt(function: Any, cipher: Any, message: Any, receiver: str) -> Any:
        write_down("message", message.head, message.payload, read_booked_marks())
        return function(cipher, message, receiver)

    return [
        ("p2pftl.gossip_lda.secure_sum:compute_batch", compute),
        (
            "p2pftl.gossip_lda.private.evaluation:StatisticsAndScoresInput.release_test_scores",
            release_scores,
        ),
        (MOMENTS["masked"], mask),
        ("p2pftl.twin.security.encryption:MessageCipher.encrypt", encrypt),
    ]


def kill_after(moment: str, function: Any, *given: Any) -> Any:
    """Call a function, and kill the process if `KILL_FILE` names this moment, with its delay."""
    result, order = function(*given), Path(KILL_FILE)
    if result is not None and result is not False and order.exists():
        wanted, delay = json.loads(order.read_text())
        kill = partial(os.kill, os.getpid(), signal.SIGKILL)
        if wanted == moment:
            threading.Timer(delay, kill).start() if delay else kill()
    return result


if __name__ == "__main__":
    Path(SEEN_FOLDER).mkdir(exist_ok=True)
    moments = MOMENTS | {"embedded": "p2pftl.twin.jobs:TrainingJob.run"}
    killers = [(target, partial(kill_after, moment)) for moment, target in moments.items()]
    sys.meta_path.insert(0, Wrappers([*watch(), *killers]))
    from p2pftl.cli.main import main

    main()
