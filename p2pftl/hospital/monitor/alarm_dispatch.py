"""Print the alarms of monitored scanners and deliver each alarm once per channel.

    with AlarmDispatcher(out, channels, say) as dispatcher:
        dispatcher.announce_new_alarms(logs)  # after each poll; never waits for a channel

`alarms.json` in the output folder records which alarms each channel has received. A restart
therefore neither repeats a delivered alarm nor loses an undelivered one.
"""

import hashlib
import json
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from p2pftl.core.errors import describe_os_error
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.hospital.monitor.alarm_channels import AlarmChannel
from p2pftl.scanner.qa.alarms import Alarm, find_alarms
from p2pftl.scanner.state.log import DeviceLog

ALARMS_FILE = "alarms.json"
TERMINAL = "terminal"
# The delay between delivery attempts doubles from FIRST_RETRY_S up to LAST_RETRY_S.
FIRST_RETRY_S = 10.0
LAST_RETRY_S = 3600.0


class AlarmDispatcher:
    """Prints new alarms and delivers them to the channels, using one thread per channel.

    Args:
        channels: destinations for alarms, in addition to the terminal
        announce: displays an alarm instead of `say`. The second argument is True if the alarm was
            raised before.

    Attributes:
        alarms: conditions of all scanners at the last update
    """

    def __init__(
        self,
        out: Path,
        channels: Sequence[AlarmChannel],
        say: Callable[[str], None],
        announce: Callable[[Alarm, bool], None] | None = None,
    ) -> None:
        self._announce = announce or (lambda alarm, known: say(alarm.format_line(known=known)))
        self.alarms: list[Alarm] = []
        self._file = out / ALARMS_FILE
        self._say = say
        self._heads: list[str] | None = None
        self._delivered: dict[str, str] = {}  # "channel scanner topic" -> identity of the alarm
        self._changed = threading.Condition()
        self._closing = False
        self._threads = [
            threading.Thread(target=self._serve_channel, args=(channel,), daemon=True)
            for channel in channels
        ]

    def __enter__(self) -> AlarmDispatcher:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Wait until every channel has tried to deliver the latest alarms."""
        with self._changed:
            self._closing = True
            self._changed.notify_all()
        for thread in self._threads:
            thread.join()

    def announce_new_alarms(self, logs: Mapping[str, DeviceLog]) -> bool:
        """Announce the new alarms in the logs, and return whether there were any.

        The first call also announces the alarms that were raised earlier and are still open.
        """
        heads = [log.head_hash for log in logs.values()]
        if heads == self._heads:
            return False
        is_first = self._heads is None
        self._heads = heads
        with self._changed:
            if is_first:  # the folder is not yet locked for this process during __init__
                self._load_delivered()
            self.alarms = [alarm for _, log in sorted(logs.items()) for alarm in find_alarms(log)]
            news = self._list_undelivered(TERMINAL)
            for alarm in self.alarms:
                if alarm in news:
                    self._announce(alarm, False)
                    self._mark_delivered(TERMINAL, alarm)
                elif is_first and alarm.kind != "ok":
                    self._announce(alarm, True)
            self._changed.notify_all()
        return bool(news)

    def _serve_channel(self, channel: AlarmChannel) -> None:
        """Deliver alarms to one channel until shutdown, retrying with exponential backoff."""
        # The name is saved to disk, so hash the target: it may contain a token.
        name = hashlib.sha256(os.fsencode(f"{channel.option} {channel.target}")).hexdigest()[:16]
        failed: list[Alarm] = []
        pause = FIRST_RETRY_S
        while True:
            with self._changed:
                self._changed.wait_for(
                    lambda: self._closing or self._list_undelivered(name) != failed,  # noqa: B023
                    pause if failed else None,
                )
                alarms = self._list_undelivered(name)
                if self._closing and alarms == failed:
                    return
            pause = min(2 * pause, LAST_RETRY_S) if failed else FIRST_RETRY_S
            failed = self._send_alarms(channel, name, alarms)

    def _send_alarms(self, channel: AlarmChannel, name: str, alarms: list[Alarm]) -> list[Alarm]:
        """Send alarms through a channel and return the alarms that were not delivered.

        After the first timeout, the remaining alarms count as failed without being tried.
        """
        failed = []
        hangs = False
        for alarm in alarms:
            problem = "timed out"
            try:
                problem = problem if hangs else channel.send(alarm)
            except TimeoutError:
                hangs = True
            except Exception as failure:  # its message may hold the address
                reason = failure.strerror if isinstance(failure, OSError) else None
                problem = reason or type(failure).__name__
            with self._changed:
                if not problem:
                    self._mark_delivered(name, alarm)
                    continue
                failed.append(alarm)
                when = "at the next start" if self._closing else "later"
                self._say(
                    f"{channel.option} failed: {problem}; the alarm of {alarm.scanner} was not"
                    f" delivered and will be tried again {when}"
                )
        return failed

    def _list_undelivered(self, name: str) -> list[Alarm]:
        """Return the alarms that a channel has not received yet.

        An all-clear ("ok") is included only if the channel received the alarm that it clears.
        """
        return [
            alarm
            for alarm in self.alarms
            if self._delivered.get(f"{name} {alarm.scanner} {alarm.topic}", "ok")
            != alarm.deduplication_key
        ]

    def _mark_delivered(self, name: str, alarm: Alarm) -> None:
        self._delivered[f"{name} {alarm.scanner} {alarm.topic}"] = alarm.deduplication_key
        try:
            write_atomically(self._file, json.dumps(self._delivered), mode=0o600, durable=True)
        except OSError as failure:
            self._say(
                f"{ALARMS_FILE} cannot be written ({describe_os_error(failure)});"
                " a restart repeats alarms"
            )

    def _load_delivered(self) -> None:
        try:
            self._delivered = dict(json.loads(self._file.read_bytes()))
        except FileNotFoundError:
            pass
        except OSError, ValueError, TypeError:
            self._say(f"{ALARMS_FILE} cannot be read; open alarms are raised again")
