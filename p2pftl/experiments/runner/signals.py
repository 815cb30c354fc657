"""Handle Ctrl-C, SIGTERM and SIGHUP, so that a run stops only where it is safe."""

import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
HANDLED_SIGNALS = (*SIGNALS, signal.SIGALRM)
GRACE = 3.0  # seconds of cleaning up during which further signals are ignored
SAVE_PATIENCE = 5.0  # seconds from a signal until the run must be ready to be saved
REPEAT_SECONDS = 1.0  # a signal repeated within this time does not force an immediate stop
AT_ONCE = 1e-6  # seconds until an overdue alarm rings; 0 would cancel it


@contextmanager
def block_signals() -> Iterator[None]:
    """Block SIGINT, SIGTERM, SIGHUP and SIGALRM within the `with` block.

    Threads that are started meanwhile (by numpy or the terminal display) never receive them, so
    that this thread handles all of them.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, HANDLED_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


class InterruptHandler:
    """A context manager that handles a run's stop signals, in the main thread only.

    Within `allow_interrupts()` a signal raises KeyboardInterrupt at once. Elsewhere it is stored,
    and the next `allow_interrupts()` raises it. Afterwards the run cleans up, and further signals
    are ignored for GRACE seconds. Within `defer_stop_for_checkpoint()` the run may save itself
    before it ends.

    The process has only one alarm. It is borrowed for a time limit, or after a stop signal, and
    otherwise stays with the caller.

    Args:
        time_limit: seconds after which the run ends as if by a signal; None for no limit
    """

    def __init__(self, time_limit: float | None = None) -> None:
        self.time_limit = time_limit
        self.received_signals: list[int] = []
        self.time_is_up = False
        self._saves_first = False
        self._previous_handlers: dict[
            signal.Signals, Callable[[int, FrameType | None], object] | int | None
        ] = {}
        self._previous_alarm: tuple[float, float] | None = None  # monotonic due time, interval
        self._is_interruptible = False
        self._cleaning_up = False
        self._ignore_until = 0.0

    def reset(self) -> None:
        """Make the handler ready for another run after the previous run's cleanup."""
        self._cleaning_up = False
        self._ignore_until = 0.0

    @property
    def stop_signal(self) -> int | None:
        """The first stop signal received, SIGALRM if the time limit was reached, or None."""
        if self.time_is_up:
            return signal.SIGALRM
        return self.received_signals[0] if self.received_signals else None

    @property
    def stop_requested(self) -> bool:
        return self.time_is_up or bool(self.received_signals)

    def install(self) -> None:
        """Install the signal handlers; signals that `nohup` ignores stay ignored."""
        if threading.current_thread() is not threading.main_thread():
            return
        for number in SIGNALS:
            before = signal.getsignal(number)
            if number != signal.SIGINT and before is signal.SIG_IGN:
                continue
            self._previous_handlers.setdefault(number, before)
            signal.signal(number, self._handle_signal)

    @contextmanager
    def allow_interrupts(self) -> Iterator[None]:
        """Let a signal raise KeyboardInterrupt within the `with` block."""
        self._is_interruptible = True
        try:
            self._raise_pending()
            yield
            self._raise_pending()  # the code within the block may have caught the exception
        except KeyboardInterrupt:
            self._cleaning_up = True
            raise
        finally:
            self._is_interruptible = False

    @contextmanager
    def defer_stop_for_checkpoint(self) -> Iterator[None]:
        """Delay interrupts within the `with` block, so that the run can save a checkpoint.

        The first signal sets `stop_requested`, and raises KeyboardInterrupt only after
        SAVE_PATIENCE seconds. A second signal, or one received before the block, raises at once.
        """
        try:
            self._raise_pending()
            self._saves_first = True
            yield
        except KeyboardInterrupt:
            self._cleaning_up = True
            raise
        finally:
            self._saves_first = False
            self.let_checkpoint_finish()

    def let_checkpoint_finish(self) -> None:
        """Let a checkpoint finish saving after a stop signal, unless another signal arrives."""
        if self.stop_requested:
            self._cancel_alarm()

    @contextmanager
    def delay_interrupts(self) -> Iterator[None]:
        """Block stop signals while Ray starts, then handle any that arrived.

        Ray installs signal handlers of its own, in Python and in C++; a signal during its start
        would be lost, or abort the process at its end. Code that waits within the block calls
        `raise_if_stopped`.

        Raises:
            KeyboardInterrupt: a signal came meanwhile
        """
        try:
            with block_signals():
                try:
                    yield
                finally:
                    self.install()
            self._raise_pending()
        except KeyboardInterrupt:
            self._cleaning_up = True
            raise

    def raise_if_stopped(self) -> None:
        """Raise KeyboardInterrupt if a stop signal has come, even one that is still blocked."""
        if self.stop_requested or signal.sigpending() & self._previous_handlers.keys():
            raise KeyboardInterrupt

    def run_cleanup(self, clean_up: Callable[[], None]) -> None:
        """Run a cleanup function, and run it once more if a signal interrupts it.

        Signals are ignored for the first GRACE seconds.

        Args:
            clean_up: ends the run; the second call must end it by force
        """
        self._ignore_until = time.monotonic() + GRACE
        self._cleaning_up = True
        try:
            with self.allow_interrupts():
                clean_up()
        except KeyboardInterrupt:
            clean_up()

    def _raise_pending(self) -> None:
        if self.stop_requested and not (self._cleaning_up or self._saves_first):
            raise KeyboardInterrupt

    def _handle_signal(self, number: int, frame: FrameType | None) -> None:
        is_first = not self.stop_requested
        self.received_signals.append(number)
        self._interrupt(is_first=is_first)

    def _handle_alarm(self, number: int, frame: FrameType | None) -> None:
        is_first = not self.stop_requested
        self.time_is_up = self.time_is_up or is_first
        self._interrupt(is_first=is_first)

    def _interrupt(self, *, is_first: bool) -> None:
        # Within `defer_stop_for_checkpoint`, the first signal only starts a timer. Its alarm then
        # acts as a second signal.
        if self._saves_first and is_first:
            self._set_alarm(SAVE_PATIENCE)
            self._ignore_until = time.monotonic() + REPEAT_SECONDS
            return
        if self._saves_first and time.monotonic() < self._ignore_until:
            return
        self._saves_first = False
        if self._is_interruptible and time.monotonic() >= self._ignore_until:
            self._ignore_until = time.monotonic() + GRACE
            raise KeyboardInterrupt

    def _set_alarm(self, seconds: float) -> None:
        before = signal.signal(signal.SIGALRM, self._handle_alarm)
        left, interval = signal.setitimer(signal.ITIMER_REAL, seconds)
        if signal.SIGALRM not in self._previous_handlers:
            self._previous_handlers[signal.SIGALRM] = before
            self._previous_alarm = (time.monotonic() + left, interval) if left else None

    def _cancel_alarm(self) -> None:
        if signal.SIGALRM in self._previous_handlers:
            signal.setitimer(signal.ITIMER_REAL, 0)

    def __enter__(self) -> InterruptHandler:
        self.install()
        if self.time_limit is not None:
            self._set_alarm(self.time_limit)
        return self

    def __exit__(self, *_: object) -> None:
        self._cancel_alarm()
        for number, before in self._previous_handlers.items():
            signal.signal(number, before if before is not None else signal.SIG_DFL)
        if self._previous_alarm:
            due, interval = self._previous_alarm
            signal.setitimer(signal.ITIMER_REAL, max(due - time.monotonic(), AT_ONCE), interval)
