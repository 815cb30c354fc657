"""Run a site's node without its twins, so that a test can put any file into its outbox."""

import asyncio
import sys
from pathlib import Path

from p2pftl.hospital.admission import validate_and_ask_consent
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.node.driver import RunClock
from p2pftl.hospital.node.node import Node


def main(fingerprint: str, message_bytes: str) -> None:
    admission = validate_and_ask_consent(
        open_site(Path("site")), Path("lung.federation"), lambda _: fingerprint
    )
    outline = admission.file.terms.outline.model_copy(update={"shared": int(message_bytes) // 4})
    node = Node(admission.site, outline, admission.members, admission.folder, {}, RunClock(), print)
    node.transport_state.deliver = print
    asyncio.run(node.run(lambda _: asyncio.Event().wait()))


if __name__ == "__main__":
    main(*sys.argv[1:])
