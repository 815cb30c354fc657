"""Tell the members of an experiment that this site has declined it.

A site that declines a proposal never joins it, so its node swaps no statuses for that experiment.
It sends only the signed notice, which the members store and pass on with their statuses.
"""

import asyncio

from p2pftl.hospital.membership.cards import SiteCard
from p2pftl.hospital.membership.decisions import DeclinedExperiment, list_declined_experiments
from p2pftl.hospital.membership.records import Signed
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.network.remote import RequestFailed, SiteHttpClient
from p2pftl.hospital.network.status import MAX_SWAP_BYTES, DeclineNotice, Swap
from p2pftl.hospital.network.transport_state import TransportState, describe_federation

REQUEST_SECONDS = 10.0
REPEAT_SECONDS = 10.0


def _sign_notice(site: Site, declined: DeclinedExperiment) -> str:
    name = site.config.name
    notice = Signed.sign(DeclineNotice(site=name), site.keys.signing, declined.fingerprint)
    return Swap(statuses={}, members_version=0, declines={name: notice}).model_dump_json()


async def send_decline_notices(site: Site, declined: DeclinedExperiment) -> list[str]:
    """Notify the other sites that this site has declined an experiment.

    Only sites with a URL are contacted.

    Returns:
        The sites that accepted the notice.
    """
    name = site.config.name
    body = _sign_notice(site, declined).encode()

    async def send_notice(card: SiteCard) -> bool:
        remote = SiteHttpClient(card, site.identity_file, declined.fingerprint, site.config.proxy)
        try:
            reply = await remote.send_request(
                "POST", "/status", REQUEST_SECONDS, MAX_SWAP_BYTES, data=body
            )
            return name in Swap.model_validate_json(reply).declines
        except RequestFailed, ValueError:  # that node is off, or runs another experiment
            return False
        finally:
            await remote.close()

    cards = [card for card in declined.cards if card.url and card.site != name]
    accepted = await asyncio.gather(*map(send_notice, cards))
    return [card.site for card, is_told in zip(cards, accepted, strict=True) if is_told]


async def send_decline_notices_forever(site: Site, transport_state: TransportState) -> None:
    """Keep notifying other sites of the experiments that this site has declined.

    Each notice is repeated until one site has accepted it. A site without a URL cannot be called,
    so the server gives it the notice in reply to its own request.
    """
    delivered: set[bytes] = set()
    while True:
        for declined in list_declined_experiments(site.folder):
            header = describe_federation(declined.fingerprint)
            transport_state.decline_notices[header] = _sign_notice(site, declined)
            if declined.fingerprint not in delivered and await send_decline_notices(site, declined):
                delivered.add(declined.fingerprint)
        await asyncio.sleep(REPEAT_SECONDS)
