"""Store the newest experiment that the organiser has proposed to a consortium.

A proposal is stored and sent as one line with the organiser's signatures, followed by a federation
file. A node checks signature, size and hash. Only the operator's command opens the file.
"""

import hashlib
import os
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Annotated

from pydantic import Field

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.hospital.membership.decisions import DecisionStore
from p2pftl.hospital.membership.federation_file import FEDERATION_SUFFIX, Terms
from p2pftl.hospital.membership.records import Count, Key, Signed, StrictModel, format_fingerprint
from p2pftl.simulation.checkpoint_store import translate_disk_errors

PROPOSALS_FOLDER = "proposals"
MAX_FILE_BYTES = 1 << 31
MAX_HEAD_BYTES = 1 << 16


class Proposal(StrictModel):
    """Number, size and hash of a proposed federation file; a higher number replaces a lower one.

    Attributes:
        is_prolongation: lets a node announce the kind of proposal without opening the file
    """

    number: Count
    size: Annotated[int, Field(gt=0, le=MAX_FILE_BYTES)]
    sha256: Key
    is_prolongation: bool = False


class ProposalHeader(StrictModel):
    """The header line of a proposal, which contains the organiser's signatures.

    The `Proposal` is signed with all current and former keys of the organiser, because a site may
    know only one of them.
    """

    signed: tuple[Signed, ...]


class ProposalStore:
    """A site's stored copy of the newest experiment proposed to its consortium.

    Args:
        site: folder of the site
    """

    def __init__(self, site: Path, terms: Terms) -> None:
        self.terms = terms
        self.file = site / PROPOSALS_FOLDER / format_fingerprint(terms.consortium_fingerprint)
        self._site_folder = site
        self._senders: set[str] = set()
        self._decisions = DecisionStore(site, terms.experiment_key)
        self._declined_file = self.file.with_suffix(".declined")

    def read_proposal_number(self) -> int:
        """Return the number of the stored proposal, or 0 if there is no valid proposal."""
        proposal = self._read_proposal()
        return proposal.number if proposal else 0

    def read_last_decided_proposal_number(self) -> int:
        """Return the number of the latest proposal that the operator has approved or declined."""
        prolongation = self._decisions.read_extended_end_date()
        number = prolongation.number if prolongation else self.terms.proposal_number
        with suppress(OSError, ValueError):
            number = max(number, int(self._declined_file.read_bytes()))
        return number

    def choose_next_number(self) -> int:
        """Return the number for the organiser's next proposal."""
        return max(self.read_last_decided_proposal_number(), self.read_proposal_number()) + 1

    def is_pending(self) -> bool:
        """Return whether the stored proposal awaits the operator's decision."""
        return self.read_proposal_number() > self.read_last_decided_proposal_number()

    def describe_pending(self) -> str:
        """Return a line that announces the pending proposal, or "" if there is none."""
        proposal = self._read_proposal()
        if not (proposal and self.is_pending()):
            return ""
        kind = "a prolongation" if proposal.is_prolongation else "a further experiment"
        return f"{kind} is proposed; to see it: p2pftl site approve"

    def has_declined(self, experiment_key: str) -> bool:
        """Return whether the site has declined the experiment with this key."""
        return DecisionStore(self._site_folder, experiment_key).is_declined

    def mark_declined(self, number: int) -> None:
        """Stop offering this proposal to the operator, but keep forwarding it to other sites."""
        with translate_disk_errors("the proposal"):
            write_atomically(self._declined_file, str(number), durable=True)

    def publish(
        self, number: int, content: bytes, keys: Iterable[bytes], *, is_prolongation: bool = False
    ) -> None:
        """Sign a federation file and store it as a proposal for the node to distribute.

        Raises:
            P2pftlError: E645 if it is too large, E509 if the disk is full
        """
        if len(content) > MAX_FILE_BYTES:
            problem = "a proposed federation file can be at most 2 GB"
            fix = "send the file to the sites yourself"
            raise UsageError(codes.NOT_FOR_LIVE_MODE, problem, fix=fix)
        digest = hashlib.sha256(content).digest()
        proposal = Proposal(
            number=number, size=len(content), sha256=digest, is_prolongation=is_prolongation
        )
        head = ProposalHeader(
            signed=tuple(Signed.sign(proposal, k, self.terms.consortium_fingerprint) for k in keys)
        )
        with translate_disk_errors("the proposal"):
            make_private_folder(self.file.parent)
            pieces = [head.model_dump_json().encode(), b"\n", content]
            write_atomically(self.file, pieces, durable=True)

    async def receive(self, sender: str, pieces: AsyncIterator[bytes]) -> None:
        """Receive a proposal from another site, and store it if it is authentic and newer.

        Raises:
            ValueError: if the proposal is invalid or not newer. Nothing is written before the
                signature is verified.
            OSError: if the proposal cannot be written
        """
        if sender in self._senders:  # one transfer for each site bounds the disk space
            raise ValueError("the sending site is already uploading a proposed federation file")
        self._senders.add(sender)
        part = self.file.with_name(f".{self.file.name}.{sender}.part")
        try:
            proposal = await self._write_part(part, pieces)
            self._check_newer(proposal)  # again: another site may have been quicker
            part.replace(self.file)
        finally:
            self._senders.remove(sender)
            part.unlink(missing_ok=True)

    def extract_federation_file(self) -> tuple[int, Path]:
        """Extract the proposed federation file and return its proposal number and path.

        Raises:
            P2pftlError: E641 if the proposal is damaged, E509 if the disk is full
        """
        try:
            with self.file.open("rb") as file:
                proposal = self._open(file.readline(MAX_HEAD_BYTES))
                content = file.read()
            if hashlib.sha256(content).digest() != proposal.sha256:
                raise ValueError("the proposed federation file does not match its signed hash")
        except OSError, ValueError:
            problem = "the stored proposal is damaged"
            fix = "remove the file; the node fetches it again"
            where = str(self.file)
            raise UsageError(codes.INVALID_FEDERATION, problem, where=where, fix=fix) from None
        # Name the file after the current federation. Any organiser could claim the consortium's
        # fingerprint, and so overwrite an approved file.
        name = f"after-{format_fingerprint(self.terms.fingerprint)}-{proposal.number}"
        path = self.file.with_name(f"{name}{FEDERATION_SUFFIX}")
        with translate_disk_errors("the proposal"):
            write_atomically(path, content, durable=True)
        return proposal.number, path

    async def _write_part(self, part: Path, pieces: AsyncIterator[bytes]) -> Proposal:
        """Stream a proposal to a temporary file, verifying its signature, size and hash."""
        head, first = await _split_head(pieces)
        proposal = self._open(head)
        digest = hashlib.sha256(first)
        size = len(first)
        self._check_newer(proposal)
        make_private_folder(part.parent)
        with part.open("wb") as file:
            file.write(head + first)
            async for piece in pieces:
                if (size := size + len(piece)) > proposal.size:
                    raise ValueError(
                        "the proposed federation file is longer than the size that the "
                        "organiser signed"
                    )
                digest.update(piece)
                file.write(piece)
            if digest.digest() != proposal.sha256:
                raise ValueError("the proposed federation file does not match its signed hash")
            file.flush()
            os.fsync(file.fileno())
        return proposal

    def _read_proposal(self) -> Proposal | None:
        with suppress(OSError, ValueError), self.file.open("rb") as file:
            return self._open(file.readline(MAX_HEAD_BYTES))
        return None

    def _check_newer(self, proposal: Proposal) -> None:
        if proposal.number <= self.read_proposal_number():
            raise ValueError(
                "the proposed federation file is not newer than the one already received"
            )

    def _open(self, head: bytes) -> Proposal:
        for signed in ProposalHeader.model_validate_json(head).signed:
            with suppress(ValueError):
                return signed.verify_and_parse(
                    Proposal, self.terms.organiser, self.terms.consortium_fingerprint
                )
        raise ValueError("the proposed federation file is not signed by the organiser")


async def _split_head(pieces: AsyncIterator[bytes]) -> tuple[bytes, bytes]:
    """Read a stream's first line and return it, newline included, with any extra bytes read."""
    start = bytearray()
    async for piece in pieces:
        start += piece
        if b"\n" in piece or len(start) > MAX_HEAD_BYTES:
            break
    end = start.index(b"\n", 0, MAX_HEAD_BYTES) + 1
    return bytes(start[:end]), bytes(start[end:])
