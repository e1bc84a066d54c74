"""The first word of a worker: it asks the controller for its rank, its incarnation and the options of the run."""

from __future__ import annotations

from ps import wire
from ps.errors import ConfigError, DeadlineError, FrameError, StoppedError
from ps.messages import Enroll, Enrolled, Rejected, Stop
from ps.transport.outbox import Outbox
from ps.types import CONTROLLER, WorkerId
from ps.worker.io.driver import Port

RETRY_S = 0.01  # while the controller reads slowly


def enroll(port: Port, outbox: Outbox, job: bytes, rank: int, timeout_s: float) -> Enrolled:
    """The answer. rank: a wish; -1: any.

    Raises: DeadlineError; StoppedError; ConfigError where the controller refuses.
    """
    nonce, until = int(port.now() * 1e9), port.now() + timeout_s
    outbox.post(CONTROLLER, Enroll(WorkerId(rank), False, nonce, port.place))
    outbox.flush()
    while port.now() < until:
        outbox.retry()
        item = port.recv(min(until, port.now() + RETRY_S) if outbox else until)
        if item is None:
            continue
        sender, message = item
        if sender != CONTROLLER:  # a server's word to an earlier incarnation
            message.release()
            continue
        try:
            bodies = wire.decode(message.header, job)
        except FrameError as error:
            raise ConfigError(f"{sender}: {error}") from None
        finally:
            message.release()
        for body in bodies:
            match body:
                case Stop():
                    raise StoppedError(f"the job has stopped: {body.reason}")
                case Rejected():
                    raise ConfigError(body.reason)
                case Enrolled() if body.nonce == nonce:
                    return body
    raise DeadlineError(f"after {timeout_s:.4g} s: the controller has not answered Enroll")
