"""Find out from the messages of some sites which masked values, and so which images, have left."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import product

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.privacy.patients import compute_keyed_hash
from p2pftl.twin.secure_aggregation.masking import Roster, Words, decode_total
from p2pftl.twin.secure_aggregation.wire import SecureSumSerializer
from tests.support.hospital.nodes import read_header
from tests.support.hospital.privacy_sites import PrivateSite


@dataclass(frozen=True, eq=False)
class Masked:
    """A value that a twin has masked, whether it was sent or not; `images` has their identities."""

    twin: str
    roster: Roster
    words: Words
    images: dict[str, tuple[bytes, ...]]


@dataclass
class Releases:
    """The masked values that were in a message, alone or in a sum, and the totals."""

    values: set[Masked] = field(default_factory=set)
    totals: dict[Roster, Vector] = field(default_factory=dict)

    def count_images(self, twin: str) -> Counter[str]:
        return Counter(image for one in self.values if one.twin == twin for image in one.images)


def check_releases(sites: Sequence[PrivateSite]) -> Releases:
    """Assert that nothing was sent twice or unbooked, and return what was sent."""
    masked = [Masked(*seen) for site in sites for seen in site.list_seen("masked")]
    wire, found = SecureSumSerializer([site.twin for site in sites]), Releases()
    for site in sites:
        key = open_site(site.folder).keys.exchange
        for head, payload, booked in site.list_seen("message"):
            kind = read_header(head)["kind"]
            if kind == "total":
                roster, body = wire.read_member_list(payload)
                total = found.totals.setdefault(roster, body.view("<f4"))
                assert np.array_equal(total, body.view("<f4"))
                (parts,) = (p for p, words in _list_sums(masked, roster) if _is_total(words, total))
            elif kind == "subtotal":
                status, body = wire.read_status(payload)
                sums = _list_sums(masked, status.roster)
                (parts,) = (p for p, words in sums if np.array_equal(words, body.view("<u8")))
            else:  # nothing else has room for a value
                assert len(payload) < 1000
                continue
            found.values |= {*parts}
            own = [one.images.values() for one in parts if one.twin == site.twin]
            assert {
                compute_keyed_hash(key, b"image", i) for v in own for some in v for i in some
            } <= booked
    assert max(Counter((one.twin, one.roster) for one in found.values).values()) == 1
    for site in sites:
        assert (
            max(found.count_images(site.twin).values(), default=1) == 1
        )  # a patient has one image
    return found


def _list_sums(masked: list[Masked], roster: Roster) -> Iterator[tuple[list[Masked], Words]]:
    """Yield every sum of at most one value of each member."""
    own = [[m for m in masked if (m.twin, m.roster) == (name, roster)] for name in roster.names]
    for choice in product(*([None, *values] for values in own)):
        if parts := [*filter(None, choice)]:
            yield parts, np.sum([part.words for part in parts], 0)


def _is_total(words: Words, total: Vector) -> bool:
    values = decode_total(words)
    return values is not None and np.array_equal(values.astype(np.float32), total)
