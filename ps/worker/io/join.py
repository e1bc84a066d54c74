"""Worker enrollment: obtain a rank, an incarnation number and the run configuration from the controller."""

from __future__ import annotations

from ps import wire
from ps.errors import ConfigError, DeadlineError, FrameError, StoppedError
from ps.messages import Enroll, EnrollReply, Rejected, Stop
from ps.transport.batching_send_queue import Outbox
from ps.types import CONTROLLER, WorkerId
from ps.worker.io.clock_and_network import Driver

RETRY_S = 0.01  # interval between send attempts under backpressure


def enroll(driver: Driver, outbox: Outbox, job: bytes, rank: int, timeout_s: float) -> EnrollReply:
    """Enroll with the controller, requesting `rank` or any rank if it is -1, and return the reply.

    Raises:
        DeadlineError: The controller did not reply within `timeout_s`.
        StoppedError: The job has already stopped.
        ConfigError: The controller rejected this worker.
    """
    nonce, until = int(driver.now() * 1e9), driver.now() + timeout_s
    outbox.post(CONTROLLER, Enroll(WorkerId(rank), False, nonce, driver.listen_address))
    outbox.flush()
    while driver.now() < until:
        outbox.retry()
        item = driver.recv(min(until, driver.now() + RETRY_S) if outbox else until)
        if item is None:
            continue
        sender, message = item
        if sender != CONTROLLER:  # a server's reply to an earlier incarnation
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
                    raise StoppedError(f"The job has stopped: {body.reason}")
                case Rejected():
                    raise ConfigError(body.reason)
                case EnrollReply() if body.nonce == nonce:
                    return body
    raise DeadlineError(
        f"Timed out after {timeout_s:.4g} s: the controller has not replied to this worker's request to join. "
        "Check that the controller is running and reachable."
    )
