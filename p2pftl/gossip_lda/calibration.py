"""The calibration records, from which all twins choose the same softmax temperature.

Each twin scores its own patients under the shared head, leaving out one patient at a time, and
publishes the summed log losses at several temperatures. The record starts with its *basis*, a hash
of the statistics that the head was fitted to. The basis shows whether the losses are up to date.
"""

import hashlib
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.gossip_lda.record_store import RecordStore

# The parts (kinds of records) that each twin publishes.
STATISTICS = 0
CALIBRATION = 1
KEY_STATISTICS = 2
BASIS_VALUES = 8  # number of hash bytes, one per value


@dataclass(frozen=True)
class CalibrationFormat:
    """The layout of a calibration record: the basis, and the losses under each of the `parts`.

    Attributes:
        parts: the parts that hold class statistics
        loss_shape: see `RecordFormat`
    """

    parts: tuple[int, ...]
    loss_shape: tuple[int, ...]

    @property
    def size(self) -> int:
        """The number of values in a calibration record."""
        return BASIS_VALUES + len(self.parts) * math.prod(self.loss_shape)

    def compute_basis(self, store: RecordStore, *, is_final: bool) -> Vector:
        """Hash the statistics in `store`. The last round has a different hash (`is_final`)."""
        return store.memoize(self.parts, ("basis", is_final), lambda: self._hash(store, is_final))

    def _hash(self, store: RecordStore, is_final: bool) -> Vector:
        digests = {
            record.key: record.stamp.digest
            for part in self.parts
            for record in store.select_by_type(part).values()
        }
        digest = hashlib.sha256(repr((digests, is_final)).encode()).digest()
        return np.frombuffer(digest[:BASIS_VALUES], np.uint8).astype(np.float32)

    def encode(self, basis: Vector, losses: Mapping[int, Vector]) -> Vector:
        """Return the values of a calibration record. Parts without `losses` get zeros."""
        unmeasured = np.zeros(self.loss_shape, np.float32)
        return np.append(basis, [losses.get(part, unmeasured) for part in self.parts])

    def collect_losses(
        self, store: RecordStore, part: int, twins: Collection[str]
    ) -> dict[str, Vector]:
        """Return the losses that each of `twins` has published for one part."""
        return {
            name: record.values[BASIS_VALUES:].reshape(-1, *self.loss_shape)[self.parts.index(part)]
            for name, record in store.select_by_type(CALIBRATION).items()
            if name in twins and len(record.values)
        }


def is_calibrated(store: RecordStore, twin: str, basis: Vector) -> bool:
    """Return whether a twin's calibration record has the given basis."""
    record = store.records.get((twin, CALIBRATION))
    return record is not None and np.array_equal(record.values[:BASIS_VALUES], basis)
