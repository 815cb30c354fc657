"""Send requests to a peer server."""

import io
from typing import Any

from p2pftl.hospital.network.remote import RequestFailed, SiteHttpClient
from p2pftl.hospital.network.transport_state import FEDERATION_HEADER, TransportState


async def ask(
    remote: SiteHttpClient, method: str, path: str, body: bytes = b"", **options: Any
) -> Any:
    """Return the body of a reply, or the HTTP status of a refusal (0: no connection)."""
    try:
        return await remote.send_request(
            method, path, 20, 1 << 24, data=io.BytesIO(body), **options
        )
    except RequestFailed as error:
        return error.status


def make_head(transport: TransportState, line: str, *headers: str) -> bytes:
    lines = [
        f"{line} HTTP/1.1",
        "Host: a",
        f"{FEDERATION_HEADER}: {transport.federation_header}",
        *headers,
    ]
    return "\r\n".join([*lines, "", ""]).encode()
