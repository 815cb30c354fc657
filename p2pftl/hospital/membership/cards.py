"""Site cards, which contain a site's address and public keys, and the signed member list."""

import hashlib
from collections import Counter
from collections.abc import Collection, Sequence
from datetime import date
from pathlib import Path
from typing import Annotated

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from pydantic import AfterValidator, Field

from p2pftl.core import codes
from p2pftl.core.errors import UsageError, suggest_name
from p2pftl.hospital.membership.certificates import check_certificate
from p2pftl.hospital.membership.records import (
    Count,
    Key,
    Name,
    Signed,
    StrictModel,
    format_fingerprint,
)
from p2pftl.twin.security.keys import KeyRing, PublicKeys

CARD_SUFFIX = ".card"
MAX_CARD_BYTES = 1 << 16
URL_PATTERN = r"^https://([A-Za-z0-9][A-Za-z0-9.-]{0,252}|\[[0-9A-Fa-f:]{2,45}\])(:[0-9]{1,5})?$"


def _check_exchange_key(key: bytes) -> bytes:
    # A trial key exchange raises ValueError for an unsafe key of small order.
    X25519PrivateKey.generate().exchange(X25519PublicKey.from_public_bytes(key))
    return key


class ParticipantEntry(StrictModel):
    """The public keys and maximum training sample count of one twin or the cloud."""

    signing: Key
    exchange: Annotated[Key, AfterValidator(_check_exchange_key)]
    max_samples: Count


class SiteCard(StrictModel):
    """A site card: the address and public keys of a site. It contains no secrets.

    Attributes:
        url: address at which the site accepts connections, or None if it only makes outgoing
            connections
        via: relay sites that store messages for this site
        certificate: the site's TLS certificate in DER format
        key: public Ed25519 key that verifies the site's status and, for the organiser, the member
            list
        seats: the participants (twins and cloud) that the site runs, by name
    """

    site: Name
    url: Annotated[str, Field(pattern=URL_PATTERN)] | None
    via: tuple[Name, ...]
    certificate: Annotated[bytes, AfterValidator(check_certificate)]
    key: Key
    seats: dict[Name, ParticipantEntry]

    @property
    def fingerprint(self) -> str:
        return format_fingerprint(hashlib.sha256(self.model_dump_json().encode()).digest())

    @property
    def inbox_sites(self) -> tuple[str, ...]:
        """The sites that accept messages for this site, in the order that senders try them."""
        return (self.site, *self.via) if self.url else self.via

    def describe(self) -> str:
        """Return one line that lists the site's participants, URL and relays."""
        reached = [*([self.url] if self.url else []), *(f"via {name}" for name in self.via)]
        return f"{', '.join(self.seats) or 'relay'}; {', '.join(reached)}"


class Prolongation(StrictModel):
    """A later end date of an experiment, and the number of the proposal that asks for it."""

    ends: date
    number: Count


class MemberList(StrictModel):
    """The site cards of all members, signed by the organiser. The highest version applies.

    Attributes:
        excused: the sites that no sum waits for, because the organiser has closed the roster
        prolongation: a proposed end date, which applies only at sites that approve it
    """

    version: Count
    cards: tuple[SiteCard, ...]
    excused: tuple[Name, ...] = ()
    prolongation: Prolongation | None = None


class Members:
    """One site's current view of the members of a federation.

    A removal takes effect immediately. A new or changed site card takes effect only after the
    operator has confirmed it.

    Args:
        fingerprint: SHA-256 of the terms
        organiser: public key that verifies the member list
        confirmed: fingerprints of the cards that the operator has confirmed

    Attributes:
        cards: the confirmed cards of the newest list, by site
        pending: the unconfirmed cards of the newest list, by site

    Raises:
        ValueError: if the organiser has not signed the list
    """

    def __init__(
        self, fingerprint: bytes, organiser: bytes, signed: Signed, confirmed: Collection[str] = ()
    ) -> None:
        self.fingerprint = fingerprint
        self.organiser = organiser
        self.signed = signed
        self.listed = signed.verify_and_parse(MemberList, organiser, fingerprint)
        self.set_confirmed_fingerprints(confirmed)

    def set_confirmed_fingerprints(self, confirmed: Collection[str]) -> None:
        """Set which members' site cards the operator has confirmed, given their fingerprints."""
        self.confirmed = frozenset(confirmed)
        cards = self.listed.cards
        self.cards = {card.site: card for card in cards if card.fingerprint in self.confirmed}
        self.pending = {card.site: card for card in cards if card.site not in self.cards}
        self._by_certificate = {card.certificate: card for card in self.cards.values()}
        self._by_seat = {name: card for card in self.cards.values() for name in card.seats}

    def adopt_if_newer(self, signed: Signed) -> bool:
        """Adopt a member list if it is valid and newer; return whether it was adopted."""
        try:
            listed = signed.verify_and_parse(MemberList, self.organiser, self.fingerprint)
            check_cards(listed.cards, [name for card in listed.cards for name in card.seats])
        except ValueError, UsageError:
            return False
        if listed.version <= self.listed.version:
            return False
        self.signed = signed
        self.listed = listed
        self.set_confirmed_fingerprints(self.confirmed)
        return True

    def find_by_certificate(self, certificate: bytes | None) -> SiteCard | None:
        """Return the member that has exactly this certificate."""
        return self._by_certificate.get(certificate or b"")

    def find_hosting_site(self, participant: str) -> SiteCard | None:
        """Return the card of the site that runs a twin or the cloud, or None if no site does."""
        return self._by_seat.get(participant)

    @property
    def confirmed_participants(self) -> dict[str, ParticipantEntry]:
        """The keys and sample limit of each twin or cloud run by a confirmed member, by name."""
        return {name: card.seats[name] for name, card in self._by_seat.items()}

    def make_key_ring(self) -> KeyRing:
        """Return the public keys of all participants, bound to this federation's fingerprint."""
        public = {
            name: PublicKeys(seat.signing, seat.exchange)
            for name, seat in self.confirmed_participants.items()
        }
        sites = {name: card.site for name, card in self._by_seat.items()}
        return KeyRing(public, self.fingerprint, sites)


def read_card(path: Path) -> SiteCard:
    """Read a site card written by `p2pftl site init`.

    Raises:
        UsageError: E641 if the file is missing or is not a valid site card
    """
    try:
        if path.is_file() and path.stat().st_size <= MAX_CARD_BYTES:
            return SiteCard.model_validate_json(path.read_bytes())
        problem = "the file is not a site card" if path.exists() else "the site card does not exist"
    except OSError, ValueError:
        problem = "the file is not a site card, or is damaged"
    fix = f"give the NAME{CARD_SUFFIX} that p2pftl site init wrote"
    raise UsageError(codes.INVALID_FEDERATION, problem, where=str(path), fix=fix)


def check_cards(cards: Sequence[SiteCard], seats: Collection[str]) -> None:
    """Validate site cards against each other and the scenario's participant names (`seats`).

    Raises:
        UsageError: E641 for a duplicate name or certificate, an unknown participant or an
            unreachable site
    """

    def make_card_error(problem: str, fix: str) -> UsageError:
        return UsageError(codes.INVALID_FEDERATION, problem, fix=fix)

    for kind, values in {
        "site name": [card.site for card in cards],
        "twin or cloud": [name for card in cards for name in card.seats],
    }.items():
        if twice := [value for value, count in Counter(values).items() if count > 1]:
            raise make_card_error(
                f"two site cards have the {kind} {twice[0]}", "remove or rename one of them"
            )
    if len({card.certificate for card in cards}) < len(cards):
        raise make_card_error(
            "two site cards have the same certificate", "run p2pftl site init at each site"
        )
    listening = [card.site for card in cards if card.url]
    for card in cards:
        for name in sorted(card.seats.keys() - set(seats)):
            problem = f"{card.site} runs {name}, which is not in the scenario"
            raise make_card_error(problem, suggest_name(name, seats))
        if not set(card.inbox_sites) & set(listening):
            relays = ", ".join(card.via)
            problem = (
                f"{card.site} has no inbox: none of its relays ({relays}) is a member with a url"
            )
            raise make_card_error(problem, f"sites with a url: {', '.join(listening) or 'none'}")


def format_new_card_notice(site: str) -> str:
    """Return the notice that asks the operator to confirm a new site card."""
    return f"{site} has a new card; to admit it: p2pftl site confirm {site}"
