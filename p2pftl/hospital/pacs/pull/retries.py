"""Repeat a request to an archive as long as its kind of failure gives hope."""

import time
from collections.abc import Callable
from dataclasses import dataclass

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.hospital.pacs.pull.archive import ArchiveBusy, ReplyIncomplete, RequestFailed

ATTEMPTS = 2  # for a request whose reply is incomplete
PAUSES_S = (1.0, 2.0, 4.0, 8.0, 15.0, 30.0)  # between the attempts while the archive is busy
MAX_PAUSE_S = 300.0  # even if the archive asks for more
MAX_BUSY_REQUESTS = 3  # in a row; one study that is offline must not end the pull


@dataclass
class Retries:
    """Sends the requests of one pull.

    Attributes:
        warn: is told of each failure
    """

    warn: Callable[[RequestFailed], None]
    _busy_requests: int = 0

    def send[T](self, request: Callable[[], T]) -> T:
        """Return the result of the first attempt that succeeds.

        Raises:
            RequestFailed: the failure of the last attempt
            UsageError: E646 if the archive stays busy for several requests
        """
        pauses = iter(PAUSES_S)
        attempts = 0
        busy_before = self._busy_requests
        self._busy_requests = 0
        while True:
            try:
                return request()
            except ArchiveBusy as busy:
                self.warn(busy)
                if (pause := next(pauses, None)) is None:
                    self._busy_requests = busy_before + 1
                    self._check_patience(busy)
                    raise
                time.sleep(min(max(pause, busy.seconds), MAX_PAUSE_S))
            except RequestFailed as failure:
                self.warn(failure)
                attempts += 1
                if not isinstance(failure, ReplyIncomplete) or attempts == ATTEMPTS:
                    raise

    def _check_patience(self, busy: ArchiveBusy) -> None:
        if self._busy_requests >= MAX_BUSY_REQUESTS:
            problem = f"the archive stays unavailable ({busy})"
            fix = "run the same command later to resume, perhaps with a lower --rate"
            raise UsageError(codes.SITE_CHECK_FAILED, problem, fix=fix) from None
