"""Protocol attacks: silence, impersonation and false round numbers."""

from dataclasses import dataclass, replace
from typing import Annotated

from annotated_types import Ge, Le

from p2pftl.policies.attacks.interfaces import Attack
from p2pftl.twin.transport.messages import MessageHeader


@dataclass(frozen=True)
class Silence(Attack):
    """Send nothing, and go on listening. Partners and cloud wait until their deadlines."""

    def forge_header(self, header: MessageHeader) -> None:
        return None


@dataclass(frozen=True)
class Impersonation(Attack):
    """Send all messages in the name of another twin. Knows its name, but not its private key.

    Attributes:
        victim: name of the other twin
        restart: whether to claim that the victim was restarted; a receiver that believes it refuses
            the victim's true messages as old
    """

    victim: str
    restart: bool = True

    def forge_header(self, header: MessageHeader) -> MessageHeader:
        return replace(header, sender=self.victim, incarnation=header.incarnation + self.restart)


@dataclass(frozen=True)
class FalseRound(Attack):
    """Claim a later round, so that others skip theirs. Several such attackers confirm each other.

    Attributes:
        ahead: number of rounds that it adds to its true one
    """

    ahead: Annotated[int, Ge(1), Le(1_000_000)] = 5

    def forge_header(self, header: MessageHeader) -> MessageHeader:
        return replace(header, round=header.round + self.ahead)
