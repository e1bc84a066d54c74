"""`psctl profile`: fit the simulator's cost model to three short traced runs on this machine.

All runs use `bsp` and one server: an empty workload on one worker, the script on one worker, and the script on two
workers. The last run only validates the fit. A step consists of compute, encoding and communication. Communication is
split further using the simulator's message counts and the server's CPU time.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import numpy as np

from ps.config import RunConfig
from ps.controller.rpc.service import ControlServer
from ps.errors import ConfigError
from ps.keyspace import Keyspace, Parameter
from ps.launch.options import RunOptions, add_script_dir_to_path, check_script
from ps.launch.run import run_cluster
from ps.metrics import MetricsSnapshot, Span, series
from ps.predict.profile import CompressionOptions, Cost, Costs, Measured, ProfiledParameter, ValidationRun
from ps.sim.network import Network
from ps.sim.scale import Profile, simulate

RUN_S = 4.0  # run length after the first clock; extended up to MAX_RUN_S if too few steps have finished
MAX_RUN_S = 20.0
STARTUP_TIMEOUT_S = 30.0  # from process start to the end of the first clock
WARM_UP = 3  # initial steps to discard
STEPS_MIN = 5  # steps required after the warm-up
CLOCKS = 5  # simulated
BISECTION_STEPS = 30  # shrinks the search interval to 1e-9 of its size
EMPTY_WORKLOAD = str(Path(__file__).with_name("empty_workload.py"))


class ProfilingController(ControlServer):
    """A controller that records the peers' metrics history and stops the run once there is enough data."""

    def __init__(self, config: RunConfig) -> None:
        super().__init__(config, hold=True)
        self.told: dict[str, list[dict[str, Any]]] = {}  # peer -> successive metrics snapshots
        self._created_at = time.monotonic()

    def status(self) -> dict[str, Any]:
        """Return the job status, recording new snapshots and stopping the run if it is long enough."""
        status = super().status()
        for peer, data in status["metrics"].items():
            history = self.told.setdefault(peer, [])
            if not history or history[-1] != data:
                history.append(data)
        if status["stopped"] is None and (reason := self._stop_reason(status)) is not None:
            self.stop(reason, failed=status["began_at"] is None)
        return status

    def _stop_reason(self, status: Mapping[str, Any]) -> str | None:
        """Return the reason to stop the profiling run, or None to continue."""
        now, started_at = time.monotonic(), status["began_at"]
        if started_at is None:
            return (
                f"no step finished within {STARTUP_TIMEOUT_S:g} s"
                if now > self._created_at + STARTUP_TIMEOUT_S
                else None
            )
        enough = min(worker["clock"] for worker in status["workers"]) > WARM_UP + STEPS_MIN
        return "profiling finished" if now > started_at + (RUN_S if enough else MAX_RUN_S) else None


class MeasuredStep(NamedTuple):
    """One worker step: its total, compute and encoding time in seconds, and the bytes pushed and pulled."""

    seconds: float
    compute_s: float
    encode_s: float
    pushed: int
    pulled: int

    @property
    def rest_s(self) -> float:
        """The communication time in seconds: the step time minus compute and encoding."""
        return self.seconds - self.compute_s - self.encode_s


@dataclass(frozen=True)
class Sample:
    """The measurements of one profiling run.

    Attributes:
        parameters: The registered parameters.
        steps: The steps of all workers.
        server_s: Server CPU seconds per clock, one value per reporting interval.
        push_share: Bytes pushed per step, as a fraction of the model size.
        pull_share: Bytes pulled per step, as a fraction of the model size.
        optimizer: The server optimizer that the script registered, or "".
    """

    parameters: list[Parameter]
    steps: Sequence[MeasuredStep]
    server_s: Sequence[float]
    push_share: float = 1.0
    pull_share: float = 1.0
    optimizer: str = ""

    @property
    def nbytes(self) -> int:
        """The total size of the parameters in bytes."""
        keyspace = Keyspace()
        keyspace.extend(list(self.parameters))
        return sum(slice_.nbytes for slice_ in keyspace.slices)

    @property
    def rest_S(self) -> list[float]:
        """The communication time of each step, in seconds."""
        return [step.rest_s for step in self.steps]

    def profile(self, compute_s: float = 0.0) -> Profile:
        """Return a simulator workload with these parameters and a constant compute time per step."""
        return Profile(
            {param.name: param.shape for param in self.parameters},
            lambda rank, random: compute_s,
            self.push_share,
            self.pull_share,
            {param.name: param.dtype for param in self.parameters},
        )

    def predicted_s(self, network: Network, compute_s: float = 0.0, workers: int = 1) -> float:
        """Return the simulated step time in seconds with one server."""
        config = RunConfig(servers=1, workers=workers)
        return simulate(config, self.profile(compute_s), network, CLOCKS).clock_s


def measure(
    script: str, args: Sequence[str], options: Mapping[str, Any], bare: Sample | None = None, with_check: bool = True
) -> Measured:
    """Profile a training script by running it for a few seconds.

    Args:
        script: Path of the training script.
        args: The script's command-line arguments.
        options: `psctl run` options, other than the numbers of servers and workers.
        bare: An earlier measurement of the empty workload to reuse.
        with_check: Whether to validate the fit with an additional two-worker run.

    Raises:
        ConfigError: An argument is invalid, or a run failed or ended too early.
    """
    check_script("SCRIPT", script)
    add_script_dir_to_path(script)
    config = RunConfig.check({**options, "consistency": "bsp"})
    single = observe(script, args, options, 1)
    bare = observe_empty_workload() if bare is None else bare
    costs = fit_costs(bare, single)
    check = None
    if with_check:
        pair = observe(script, args, options, 2)
        predicted_s = single.predicted_s(costs.on(Network()), median(step.compute_s for step in pair.steps), workers=2)
        check = ValidationRun(measured_s=median(step.seconds for step in pair.steps), predicted_s=predicted_s)
    return Measured(
        script=" ".join([script, *args]),
        codec=CompressionOptions.of(config),
        parameters=[
            ProfiledParameter(name=param.name, shape=list(param.shape), dtype=param.dtype)
            for param in single.parameters
        ],
        compute_s=sorted(step.compute_s for step in single.steps),
        optimizer=single.optimizer,
        steps_itself=bool(single.optimizer),  # ps.torch and ps.jax register one; other scripts only push gradients
        push_share=single.push_share,
        pull_share=single.pull_share,
        costs=costs,
        check=check,
    )


def fit_costs(bare: Sample, one: Sample) -> Costs:
    """Fit the costs with which the simulator reproduces the measured step times.

    Per-message costs come from the empty workload: the server's is its CPU time, capped at half the communication time,
    and the worker's is the rest. The script's remaining server CPU time gives the per-byte apply cost, and its
    remaining step time is attributed to decoding.

    Args:
        bare: A run of the empty workload.
        one: A one-worker run of the script.
    """
    messages = bare.predicted_s(Network(server_message_s=1.0))  # messages that the server handles per step
    bare_s = median(bare.rest_S)
    server = Cost.of([min(seconds, bare_s / 2) / messages for seconds in bare.server_s])
    encode = Cost.of([step.encode_s / (one.nbytes * one.push_share) for step in one.steps])
    messages_s = one.predicted_s(Network(server_message_s=server.median))
    apply = Cost.of([(min(s, median(one.rest_S)) - messages_s) / one.nbytes for s in one.server_s])
    known = Costs(server_message_s=server, encode_s_per_byte=encode, apply_s_per_byte=apply)
    known = known.model_copy(update={"worker_message_s": _solve_cost(bare, known, "worker_message_s")})
    return known.model_copy(update={"decode_s_per_byte": _solve_cost(one, known, "decode_s_per_byte")})


def _solve_cost(sample: Sample, known: Costs, name: str) -> Cost:
    """Solve for the cost `name` that reproduces the measured step times, given the other costs.

    Bisection is needed because overlap makes the step time nonlinear in the cost. The step time grows at least as fast
    as the cost, so it bounds the search.
    """
    encode_s, network = median(step.encode_s for step in sample.steps), known.on(Network())

    def solve(rest_s: float) -> float:
        low, high = 0.0, rest_s + encode_s
        for _ in range(BISECTION_STEPS):
            middle = (low + high) / 2
            candidate: dict[str, Any] = {name: middle}
            step_s = sample.predicted_s(replace(network, **candidate))
            low, high = (middle, high) if step_s < rest_s + encode_s else (low, middle)
        return high

    low, mid, high = np.percentile(sample.rest_S, (5, 50, 95)).tolist()
    return Cost(low=solve(low), median=solve(mid), high=solve(high))


def observe_empty_workload() -> Sample:
    """Measure the empty workload. The result can be reused for any script."""
    return observe(EMPTY_WORKLOAD, (), {}, 1)


# ---- Single runs ----


def observe(script: str, args: Sequence[str], options: Mapping[str, Any], workers: int) -> Sample:
    """Run the script for a few seconds with one server. Raise ConfigError if it fails or ends too early."""
    controllers: list[ProfilingController] = []

    def control(config: RunConfig) -> ProfilingController:
        controllers.append(ProfilingController(config))
        return controllers[-1]

    config = {**options, "consistency": "bsp", "servers": 1, "workers": workers, "trace": True}
    with tempfile.TemporaryDirectory() as folder:
        run_options = RunOptions(script, tuple(args), config, log_dir=folder, log_to="jsonl", quiet=True)
        code = run_cluster(run_options, make_control=control)
    if code:
        raise ConfigError(f"{script}: The profiling run failed with exit code {code}.")
    history, server = (
        controllers[0].told,
        [MetricsSnapshot.from_dict(data) for data in controllers[0].told.get("server:0", [])],
    )
    spans = [
        MetricsSnapshot.from_dict(snapshots[-1]).spans
        for peer, snapshots in history.items()
        if peer.startswith("worker:")
    ]
    steps = [step for worker_spans in spans for step in list(steps_from_spans(worker_spans))[WARM_UP:]]
    if len(steps) < STEPS_MIN:
        raise ConfigError(f"{script}: Too few steps to profile. Run at least {WARM_UP + STEPS_MIN} steps.")
    parameters = controllers[0].parameters()
    server_s = list(server_seconds(server))
    if not server_s:
        raise ConfigError(f"{script}: The run was too short to profile. Make it train for at least {RUN_S:g} s.")
    sample = Sample(parameters, steps, server_s)
    shares = traffic_fractions(script, steps, sample.nbytes)
    return replace(sample, push_share=shares[0], pull_share=shares[1], optimizer=controllers[0].script_optimizer())


def traffic_fractions(script: str, steps: Sequence[MeasuredStep], nbytes: int) -> tuple[float, float]:
    """Return the mean bytes pushed and pulled per step as fractions of `nbytes`. Raise ConfigError if either is 0."""
    pushed, pulled = sum(step.pushed for step in steps), sum(step.pulled for step in steps)
    for direction, total in (("push", pushed), ("pull", pulled)):
        if not total:
            raise ConfigError(f"{script}: Profiling needs steps that push and pull, but no {direction} was recorded.")
    return pushed / nbytes / len(steps), pulled / nbytes / len(steps)


def steps_from_spans(spans: Sequence[Span]) -> Iterator[MeasuredStep]:
    """Yield one worker's steps from its spans. A span belongs to the step in which it starts."""
    operations = [span for span in spans if span.name in ("blocked", "push", "encode", "pull")]
    for step in (span for span in spans if span.name == "step"):
        in_step = [span for span in operations if step.start <= span.start < step.end]
        if in_step and min(span.start for span in operations) < step.start:  # otherwise early spans were dropped
            waits = [(span.start, span.end) for span in in_step if span.name in ("blocked", "push")]
            encode_s = sum(span.end - span.start for span in in_step if span.name == "encode")
            seconds, nbytes = step.end - step.start, (_total_bytes(in_step, "encode"), _total_bytes(in_step, "pull"))
            yield MeasuredStep(seconds, seconds - _union_length(waits), encode_s, *nbytes)


def _total_bytes(spans: Sequence[Span], name: str) -> int:
    """Return the total bytes of the spans called `name`."""
    return sum(int(dict(span.labels)["bytes"]) for span in spans if span.name == name)


def _union_length(spans: Sequence[tuple[float, float]]) -> float:
    """Return the length of the union of the intervals, in seconds."""
    total, end = 0.0, float("-inf")
    for start, stop in sorted(spans):
        total += max(stop - max(start, end), 0.0)
        end = max(end, stop)
    return total


def server_seconds(told: Sequence[MetricsSnapshot]) -> Iterator[float]:
    """Yield a server's CPU seconds per clock between successive snapshots. One clock updates every slice once."""
    cpu, slices = series("cpu"), series("slices")
    for before, after in pairwise(told[1:]):
        if applies := after.total("applies") - before.total("applies"):
            yield (after.gauges[cpu] - before.gauges[cpu]) / (applies / after.gauges[slices])
