"""Construction of the controller core from a run configuration."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from ps.config import RunConfig
from ps.config.auto_compression import AUTO, Decision, select_codec, with_selected_codec
from ps.consistency import Gather
from ps.controller.checkpoint_finalizer import BackgroundFinalizer, enable_checkpoints
from ps.controller.core.controller import Controller
from ps.keyspace import Parameter


def build_controller(
    config: RunConfig, finalizer: BackgroundFinalizer | None = None, job: bytes = b"", is_recovered: bool = False
) -> Controller:
    """Create a controller that no peer has joined yet.

    Args:
        finalizer: Writes checkpoint manifests in the background. By default they are written synchronously, which keeps
            simulations deterministic.
        job, is_recovered: See `enable_checkpoints`.
    """
    decision = config.model().commit(config.workers)
    controller = Controller(
        config.workers,
        config.servers,
        config.model_dump_json(),
        config.on_worker_loss,
        config.epoch_share,
        config.lease_s,
        config.restart_s,
        reports_idle=isinstance(decision, Gather) and decision.by == "version",
        choose_codecs=partial(_choose_codecs, config) if config.compression == AUTO else None,
        check_optimizer=config.with_optimizer,
        workers_max=config.workers_max,
        stages=config.parts,
        all_to_all=config.factors == "workers",
        model=config.model(),
        timeout_s=config.timeout_s,
    )
    enable_checkpoints(controller, config, finalizer, job, is_recovered)
    return controller


def _choose_codecs(
    config: RunConfig, parameters: list[Parameter], bandwidth: float
) -> tuple[Decision, list[Parameter]]:
    """Resolve `compression=auto` for these parameters, given the measured bandwidth in bytes per second."""
    decision = select_codec(parameters, bandwidth)
    return decision, [replace(p, options=with_selected_codec(config, p.options, decision.spec)) for p in parameters]
