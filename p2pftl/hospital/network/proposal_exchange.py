"""Distribute the newest experiment proposal between sites."""

import asyncio

from p2pftl.hospital.membership.proposals import ProposalStore
from p2pftl.hospital.network.remote import RequestFailed, SiteHttpClient
from p2pftl.hospital.network.transport_state import STALL_SECONDS

ASK_SECONDS = 3.0
REFUSED_SECONDS = 60.0  # pause after either site has rejected a proposal


async def exchange_proposals_forever(store: ProposalStore, remote: SiteHttpClient) -> None:
    """Periodically synchronise the newest experiment proposal with another site."""
    while True:
        pause = ASK_SECONDS
        try:
            await exchange_proposal(store, remote)
        except RequestFailed as error:  # the status exchange already reports broken links
            pause = REFUSED_SECONDS if error.status else ASK_SECONDS
        except ValueError, OSError:
            pause = REFUSED_SECONDS
        await asyncio.sleep(pause)


async def exchange_proposal(store: ProposalStore, remote: SiteHttpClient) -> None:
    """Fetch or send a proposal, if one of the two sites has a newer one.

    Raises:
        RequestFailed: if the other site cannot be reached, or refuses
        ValueError: if the other site sends an invalid or outdated proposal
        OSError: if the proposal cannot be read or written
    """
    other = int(await remote.send_request("GET", "/proposal/number", STALL_SECONDS, 16))
    if other > (own := store.read_proposal_number()):
        async with remote.open_request("GET", "/proposal/file", None) as reply:
            await store.receive(remote.card.site, reply.content.iter_any())
    elif other < own:
        with store.file.open("rb") as file:
            async with remote.open_request("PUT", "/proposal/file", None, data=file):
                pass
