"""Violated expectations, and waiting for those that need time to come true."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import CancelledError
from typing import TypeVar

T = TypeVar("T")
CANCELLED = threading.Event()


class Fault(Exception):
    """`kind` groups the failures of a run, so it has no names or numbers."""

    def __init__(self, kind: str, detail: object) -> None:
        super().__init__(f"{kind}: {detail}")
        self.kind = kind


class Unsettled(Fault):
    """A state that is a fault only if it lasts."""


class Unanswered(Fault):
    """A request has timed out."""


def eventually(check: Callable[[], T], timeout_s: float) -> T:
    """Repeats `check` with growing pauses while it raises `Unsettled`.

    Only an attempt that began after the deadline can fail, so a stall of the test machine is no fault.
    """
    deadline = time.monotonic() + timeout_s
    pause_s = 0.2
    while not CANCELLED.is_set():
        is_last = time.monotonic() > deadline
        try:
            return check()
        except Unsettled:
            if is_last:
                raise
        CANCELLED.wait(pause_s)
        pause_s = min(pause_s * 1.7, 5)
    raise CancelledError
