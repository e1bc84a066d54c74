"""Backward compatibility for imports: an import hook that serves the module paths and names of earlier releases."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any

from ps.renamed import RENAMED

MOVED = {
    "ps.addresses": "ps.control.addresses",
    "ps.bill": "ps.controller.memory_estimate",
    "ps.buffers": "ps.buffer_pool",
    "ps.checkpoint.bucket": "ps.checkpoint.object_store",
    "ps.checkpoint.folder": "ps.checkpoint.filesystem_store",
    "ps.checkpoint.parts": "ps.checkpoint.process_files",
    "ps.checkpoint.series": "ps.checkpoint.numbered_checkpoints",
    "ps.checkpoint.states": "ps.checkpoint.state_encoding",
    "ps.checkpoint.tensors": "ps.checkpoint.safetensors_format",
    "ps.checkpoint.writer": "ps.checkpoint.background_writer",
    "ps.client.calls": "ps.client.base",
    "ps.client.checks": "ps.client.validation",
    "ps.client.columns": "ps.client.embedding_ids",
    "ps.client.mail": "ps.client.pipeline_p2p",
    "ps.client.minimising": "ps.client.lbfgs",
    "ps.client.run": "ps.client.run_worker",
    "ps.client.snapshot": "ps.client.reader_snapshot",
    "ps.client.states": "ps.client.checkpoint_state",
    "ps.client.table_rules": "ps.client.table_config_conflicts",
    "ps.client.telling": "ps.client.value_and_option_overrides",
    "ps.client.training": "ps.client.push_pull_tick",
    "ps.cluster.colocated": "ps.cluster.colocated_server_counts",
    "ps.cluster.processes": "ps.cluster.join_cluster",
    "ps.colocated": "ps.cluster.colocated_server_counts",
    "ps.compression.auto": "ps.config.auto_compression",
    "ps.compression.bundles": "ps.compression.partial_slice_push",
    "ps.compression.choice": "ps.compression.slice_codecs",
    "ps.compression.codecs": "ps.compression.slice_codecs",
    "ps.compression.cost": "ps.compression.traffic_cost_model",
    "ps.compression.notes": "ps.compression.parameter_override_frames",
    "ps.compression.rules": "ps.config.codec_selection",
    "ps.compression.sparse": "ps.compression.sparse_frame",
    "ps.compression.summary": "ps.compression.startup_summary",
    "ps.compression.told": "ps.compression.factor_commit_frame",
    "ps.config.auto": "ps.config.auto_compression",
    "ps.config.codec_rules": "ps.config.codec_selection",
    "ps.config.sharing": "ps.config.factor_broadcast",
    "ps.config.split": "ps.config.pipeline",
    "ps.control.agents": "ps.control.job_submission_client",
    "ps.control.commands": "ps.control.admin_client",
    "ps.control.hello": "ps.control.handshake",
    "ps.control.hub": "ps.controller.rpc.router",
    "ps.control.jobs": "ps.controller.rpc.job_submission",
    "ps.control.kept": "ps.control.resend_buffer",
    "ps.control.key_check": "ps.control.key_mismatch_diagnosis",
    "ps.control.lines": "ps.controller.rpc.connection",
    "ps.control.link": "ps.control.controller_connection",
    "ps.control.logs": "ps.controller.rpc.metric_queue",
    "ps.control.loop": "ps.control.asyncio_thread",
    "ps.control.machine": "ps.control.host_info",
    "ps.control.other_key": "ps.control.key_mismatch_diagnosis",
    "ps.control.outbox": "ps.control.bounded_send_queue",
    "ps.control.rooms": "ps.controller.rpc.memory_check",
    "ps.control.rpc": "ps.control.grpc_channels",
    "ps.control.service": "ps.controller.rpc.service",
    "ps.control.stdio": "ps.control.closed_stdio",
    "ps.controller.actions": "ps.controller.core.actions",
    "ps.controller.batches": "ps.controller.core.registration",
    "ps.controller.checkpoints": "ps.controller.core.checkpoint",
    "ps.controller.claims": "ps.controller.core.registration_conflicts",
    "ps.controller.descent": "ps.controller.core.lbfgs.solver",
    "ps.controller.event_log": "ps.controller.rpc.wal",
    "ps.controller.history": "ps.controller.core.lbfgs.two_loop",
    "ps.controller.hub": "ps.controller.rpc.router",
    "ps.controller.jobs": "ps.controller.rpc.job_submission",
    "ps.controller.knots": "ps.controller.core.deadlock",
    "ps.controller.lasting": "ps.controller.rpc.recovery",
    "ps.controller.leases": "ps.controller.core.data_leases",
    "ps.controller.lines": "ps.controller.rpc.connection",
    "ps.controller.logs": "ps.controller.rpc.metric_queue",
    "ps.controller.members": "ps.controller.core.members",
    "ps.controller.memory": "ps.controller.memory_estimate",
    "ps.controller.minimiser": "ps.controller.core.lbfgs.coordinator",
    "ps.controller.parts": "ps.controller.core.peer_discovery",
    "ps.controller.portions": "ps.controller.core.lbfgs.work_queue",
    "ps.controller.replacing": "ps.controller.rpc.server_failover",
    "ps.controller.resuming": "ps.controller.checkpoint_finalizer",
    "ps.controller.returning": "ps.controller.rpc.reconnect",
    "ps.controller.rooms": "ps.controller.rpc.memory_check",
    "ps.controller.runtime": "ps.controller.in_process",
    "ps.controller.seats": "ps.controller.core.replica_roles",
    "ps.controller.servers": "ps.controller.rpc.server_table",
    "ps.controller.service": "ps.controller.rpc.service",
    "ps.cost": "ps.compression.traffic_cost_model",
    "ps.data.rows": "ps.data.row_indexing",
    "ps.doctor.examine": "ps.doctor.run_checks",
    "ps.doctor.reach": "ps.doctor.tcp_probe",
    "ps.experiments.bucket": "ps.experiments.rootless_net_emulation",
    "ps.experiments.drawing": "ps.experiments.plots",
    "ps.experiments.environment": "ps.experiments.provenance",
    "ps.experiments.files": "ps.experiments.config_file",
    "ps.experiments.findings": "ps.experiments.arm_comparisons",
    "ps.experiments.measures": "ps.experiments.run_metrics",
    "ps.experiments.packages": "ps.experiments.dependency_check",
    "ps.experiments.page": "ps.experiments.report",
    "ps.experiments.points": "ps.experiments.metrics_parquet",
    "ps.experiments.ranks": "ps.experiments.ddp_baseline_launcher",
    "ps.experiments.results": "ps.experiments.results_loader",
    "ps.experiments.runner": "ps.experiments.run_cell",
    "ps.experiments.style": "ps.experiments.plot_style",
    "ps.experiments.summary": "ps.experiments.seed_aggregation",
    "ps.experiments.sweep": "ps.experiments.sweep_scheduler",
    "ps.experiments.trace": "ps.experiments.trace_export",
    "ps.experiments.virtual": "ps.experiments.simulate_cell",
    "ps.factors": "ps.compression.factors",
    "ps.jax.twins": "ps.jax.optimizer_map",
    "ps.kernels.basic": "ps.kernels.sum_scale_finite",
    "ps.kernels.compensation": "ps.kernels.dcasgd",
    "ps.kernels.floats": "ps.kernels.half_precision",
    "ps.kernels.groups": "ps.kernels.quantization_groups",
    "ps.kernels.quantise": "ps.kernels.quantize",
    "ps.kernels.rows": "ps.kernels.embedding_rows",
    "ps.kernels.updates": "ps.kernels.optimizers",
    "ps.kernels.walk": "ps.kernels.blockwise",
    "ps.key": "ps.transport.key",
    "ps.kinds": "ps.wire_fields",
    "ps.launch.agent": "ps.launch.submitted_job_agent",
    "ps.launch.asked": "ps.launch.process.server_stop_signals",
    "ps.launch.console": "ps.launch.job.submitter_messages",
    "ps.launch.daemon": "ps.launch.controller",
    "ps.launch.ends": "ps.launch.job.exit_status",
    "ps.launch.engines.attach": "ps.launch.engines.stdio_tunnel_client",
    "ps.launch.engines.placing": "ps.launch.engines.placement",
    "ps.launch.engines.relay": "ps.launch.engines.remote_process_proxy",
    "ps.launch.engines.slot": "ps.launch.engines.stdio_tunnel_agent",
    "ps.launch.engines.slots": "ps.launch.engines.stdio_tunnel_server",
    "ps.launch.engines.submitting": "ps.launch.engines.dry_run_and_sbatch",
    "ps.launch.engines.survey": "ps.launch.engines.host_probe",
    "ps.launch.engines.there": "ps.launch.engines.remote_exec",
    "ps.launch.exits": "ps.launch.process.exit_fd",
    "ps.launch.figures": "ps.launch.job.system_metrics",
    "ps.launch.files": "ps.launch.config_file",
    "ps.launch.followed": "ps.launch.job.submitter_messages",
    "ps.launch.following": "ps.launch.serve.shard_follower",
    "ps.launch.guard": "ps.launch.process.orphans",
    "ps.launch.journal": "ps.launch.job.sink_fanout",
    "ps.launch.machine": "ps.launch.serve.shard_process_pool",
    "ps.launch.orphans": "ps.launch.process.orphans",
    "ps.launch.outcomes": "ps.launch.job.exit_status",
    "ps.launch.output": "ps.launch.process.output",
    "ps.launch.page": "ps.launch.dashboard",
    "ps.launch.page.board": "ps.launch.dashboard.state",
    "ps.launch.page.courses": "ps.launch.dashboard.series",
    "ps.launch.page.families": "ps.launch.dashboard.prometheus",
    "ps.launch.page.scrapes": "ps.launch.dashboard.final_scrape",
    "ps.launch.page.serving": "ps.launch.dashboard.routes",
    "ps.launch.room": "ps.launch.process.cpu_memory_preflight",
    "ps.launch.rules": "ps.launch.stop_rules",
    "ps.launch.serving": "ps.launch.serve.shard_primary",
    "ps.launch.shutdown": "ps.launch.process.server_stop_signals",
    "ps.launch.startup": "ps.launch.gc_freeze",
    "ps.launch.supervisor": "ps.launch.process.supervisor",
    "ps.launch.view": "ps.launch.job.terminal",
    "ps.launch.watch": "ps.launch.job.metrics_polling",
    "ps.launch.workers": "ps.launch.job.worker_exits",
    "ps.local": "ps.cluster.local",
    "ps.machine": "ps.control.host_info",
    "ps.messages.data": "ps.messages.data_plane",
    "ps.messages.mail": "ps.messages.p2p",
    "ps.messages.minimising": "ps.messages.lbfgs",
    "ps.messages.shards": "ps.messages.server_control",
    "ps.messages.workers": "ps.messages.worker_control",
    "ps.predict.bare": "ps.predict.empty_workload",
    "ps.predict.measure": "ps.predict.fit_cost_model",
    "ps.processes": "ps.cluster.join_cluster",
    "ps.record.entries": "ps.server.replay_log.format",
    "ps.record.writer": "ps.server.replay_log.writer",
    "ps.report": "ps.controller.status",
    "ps.server.actions": "ps.server.core.actions",
    "ps.server.answers": "ps.server.pull_replies",
    "ps.server.arrivals": "ps.server.core.async_commit",
    "ps.server.cuts": "ps.server.core.checkpoint_cut",
    "ps.server.desk": "ps.server.core.context",
    "ps.server.follower": "ps.server.replication.follower",
    "ps.server.gate": "ps.server.core.pull_gate",
    "ps.server.ledger": "ps.server.core.ledger",
    "ps.server.members": "ps.server.core.worker_state",
    "ps.server.membership": "ps.server.core.membership",
    "ps.server.parts": "ps.server.checkpoint.save",
    "ps.server.payloads": "ps.server.payload_validation",
    "ps.server.pieces": "ps.server.storage.slice_state",
    "ps.server.pulls": "ps.server.core.pulls",
    "ps.server.recorder": "ps.server.replay_log.writer",
    "ps.server.recording": "ps.server.replay_log.format",
    "ps.server.records": "ps.server.core.log_records",
    "ps.server.resuming": "ps.server.checkpoint.restore",
    "ps.server.rounds": "ps.server.core.sync_commit",
    "ps.server.slices": "ps.server.core.owned_slices",
    "ps.server.stepping": "ps.server.storage.slice_param_groups",
    "ps.server.stream": "ps.server.replication.stream",
    "ps.server.telling": "ps.server.storage.factor_commit_frames",
    "ps.server.values": "ps.server.storage.values",
    "ps.server.vectors": "ps.server.lbfgs",
    "ps.server.views": "ps.server.storage.pull_deltas",
    "ps.sim.cluster": "ps.sim.local_cluster_backend",
    "ps.sim.copies": "ps.sim.replicas",
    "ps.sim.links": "ps.sim.link_faults",
    "ps.sim.loop": "ps.sim.simulator",
    "ps.sim.peers": "ps.sim.scale_peers",
    "ps.sim.scripts": "ps.sim.script_threads",
    "ps.sim.staleness": "ps.sim.imposed_staleness",
    "ps.sim.timeline": "ps.sim.event_queue",
    "ps.spans": "ps.intervals",
    "ps.tables.first": "ps.tables.initializers",
    "ps.tables.frozen": "ps.tables.snapshot",
    "ps.tables.keys": "ps.tables.id_hashing",
    "ps.tables.life": "ps.tables.eviction",
    "ps.tables.rows": "ps.tables.worker_table_api",
    "ps.tables.undo": "ps.tables.row_undo_log",
    "ps.testing.aftermath": "ps.testing.final_state",
    "ps.testing.faults": "ps.testing.fault_schedules",
    "ps.testing.lives": "ps.testing.worker_model",
    "ps.testing.peers": "ps.testing.transport_helpers",
    "ps.testing.schedules": "ps.testing.fault_injection",
    "ps.testing.views": "ps.testing.pull_delta_model",
    "ps.testing.witness": "ps.testing.invariants",
    "ps.threads": "ps.cluster.threads",
    "ps.torch.awaited": "ps.torch.pending_params",
    "ps.torch.gradients": "ps.torch.prepare_gradients",
    "ps.torch.groups": "ps.torch.multi_process_worker",
    "ps.torch.names": "ps.torch.param_names",
    "ps.torch.rules": "ps.torch.param_group_tracker",
    "ps.torch.state": "ps.torch.checkpoint_state",
    "ps.torch.tensors": "ps.torch.numpy_bridge",
    "ps.torch.twins": "ps.torch.optimizer_map",
    "ps.torch.written": "ps.torch.write_detection",
    "ps.transport.bell": "ps.transport.wakeup",
    "ps.transport.cards": "ps.transport.emulated_nics",
    "ps.transport.connections": "ps.transport.zmq_peer_state",
    "ps.transport.lending": "ps.transport.shm_buffers",
    "ps.transport.link_rates": "ps.transport.emulated_nics",
    "ps.transport.neighbours": "ps.transport.shm_peer_discovery",
    "ps.transport.outbox": "ps.transport.batching_send_queue",
    "ps.transport.packing": "ps.transport.zmq_framing",
    "ps.transport.region": "ps.transport.shm_region",
    "ps.transport.sockets": "ps.transport.zmq_sockets",
    "ps.transport.ways": "ps.transport.zmq_peer_state",
    "ps.web.guard": "ps.web.auth",
    "ps.web.own": "ps.web.probes",
    "ps.worker.actions": "ps.worker.core.actions",
    "ps.worker.ahead": "ps.worker.ops.overlapped_local_sgd",
    "ps.worker.aio": "ps.client.aio",
    "ps.worker.arrays": "ps.worker.encoding.array_store",
    "ps.worker.broadcast": "ps.worker.io.factor_broadcast",
    "ps.worker.calls": "ps.client.base",
    "ps.worker.checks": "ps.client.validation",
    "ps.worker.client": "ps.client.client",
    "ps.worker.dense_or_factors": "ps.worker.encoding.factor_choice",
    "ps.worker.encoder": "ps.worker.encoding.encoder",
    "ps.worker.engine": "ps.worker.io.event_loop",
    "ps.worker.enrolling": "ps.worker.io.join",
    "ps.worker.held": "ps.worker.encoding.shared_slice_pushes",
    "ps.worker.keeping": "ps.worker.ops.checkpoint",
    "ps.worker.leases": "ps.worker.ops.data_leases",
    "ps.worker.mail": "ps.worker.io.pipeline_p2p",
    "ps.worker.minimising": "ps.worker.lbfgs.evaluate",
    "ps.worker.missing": "ps.worker.io.stall_report",
    "ps.worker.notes": "ps.worker.ops.value_and_option_overrides",
    "ps.worker.pace": "ps.worker.ops.step_timer",
    "ps.worker.parts": "ps.worker.core.session",
    "ps.worker.patience": "ps.worker.io.deadlines",
    "ps.worker.payloads": "ps.worker.io.payload_transfer",
    "ps.worker.points": "ps.worker.lbfgs.exchange",
    "ps.worker.port": "ps.worker.io.clock_and_network",
    "ps.worker.probe": "ps.worker.ops.bandwidth_probe",
    "ps.worker.progress": "ps.worker.core.clocks_and_versions",
    "ps.worker.pulling": "ps.worker.ops.pull",
    "ps.worker.pushing": "ps.worker.ops.push",
    "ps.worker.reader": "ps.client.reader",
    "ps.worker.registration": "ps.worker.ops.registration",
    "ps.worker.reports": "ps.worker.io.progress_reports",
    "ps.worker.resends": "ps.worker.core.retransmit",
    "ps.worker.schemes": "ps.worker.encoding.factor_choice",
    "ps.worker.sending": "ps.worker.io.payload_transfer",
    "ps.worker.shared": "ps.worker.io.context",
    "ps.worker.standing": "ps.worker.core.clocks_and_versions",
    "ps.worker.states": "ps.client.checkpoint_state",
    "ps.worker.sums": "ps.worker.encoding.accumulator",
    "ps.worker.table_rows": "ps.worker.encoding.table_bucket_routing",
    "ps.worker.training": "ps.client.push_pull_tick",
    "ps.worker.unfinished": "ps.worker.ops.training_loop_misuse",
    "ps.worker.verdicts": "ps.worker.ops.push_future",
    "ps.worker.who_is_missing": "ps.worker.io.stall_report",
}
# Modules that became packages. The package forwards attribute lookups to the submodule with the original code.
FORWARDED = {
    "ps.controller.core": "ps.controller.core.controller",
    "ps.server.core": "ps.server.core.shard",
    "ps.worker.core": "ps.worker.core.session",
}
# Current package path -> its old path, for the packages that contained a moved module.
_PARENTS = {MOVED.get(parent, parent): parent for parent in {old.rpartition(".")[0] for old in MOVED}}
# (module, old name) -> the values that assignments to the old name replaced, latest last.
_replaced: dict[tuple[str, str], list[Any]] = {}


class Finder:
    """Meta path finder for the modules in `MOVED`, `FORWARDED` and `RENAMED`, and for packages that lost a module.

    The classes here do not derive from `importlib.abc`, which would add a dozen modules to `import ps`.
    """

    def __init__(self) -> None:
        self._searching: set[str] = set()

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name in MOVED:
            return ModuleSpec(name, _MovedModuleLoader())  # type: ignore[arg-type]
        has_old_names = name in RENAMED or name in FORWARDED or name in _PARENTS
        if has_old_names and (spec := self._ask_other_finders(name, path, target)):
            spec.loader = _OldNameLoader(spec.loader)  # type: ignore[assignment]
            return spec
        return None

    def _ask_other_finders(self, name: str, path: Sequence[str] | None, target: ModuleType | None) -> ModuleSpec | None:
        """Return the spec that the import would use without this finder, for example in a frozen application."""
        if name in self._searching:  # called by the loop below, directly or through another delegating finder
            return None
        self._searching.add(name)
        try:
            finders = (finder for finder in sys.meta_path if hasattr(finder, "find_spec"))
            return next(filter(None, (finder.find_spec(name, path, target) for finder in finders)), None)
        finally:
            self._searching.discard(name)


class _MovedModuleLoader:
    """Resolves an old module path to the same module object as the new path."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        old_path = module.__name__
        successor = sys.modules[old_path] = importlib.import_module(MOVED[old_path])
        # Threads that waited for this import still hold `module`, and read their names from it.
        vars(module).update(vars(successor))

    def get_data(self, path: str) -> bytes:
        """Read a package's data file for `pkgutil.get_data`."""
        with open(path, "rb") as file:
            return file.read()

    def get_code(self, name: str) -> CodeType:
        """Return the code for `python -m OLD_PATH`, which runs the module at its new path."""
        source = f"import runpy; runpy.run_module({MOVED[name]!r}, run_name='__main__', alter_sys=True)"
        return compile(source, f"<{name}>", "exec")


class _OldNameLoader:
    """Wraps a module's normal loader and adds the old names to the loaded module."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        vars(module).pop("__getattr__", None)  # a reload keeps the namespace, including the previous hook
        self._loader.exec_module(module)
        # A `__getattr__` on the class would slow down every lookup, not only those that miss.
        vars(module)["__getattr__"] = partial(_resolve_old_name, module, vars(module).get("__getattr__"))
        module.__class__ = _AliasedModule
        if exported := vars(module).get("__all__"):
            renamed = RENAMED.get(module.__name__, {})
            exported += [old for old, new in renamed.items() if new.rpartition(":")[2] in exported]


class _AliasedModule(ModuleType):
    """A module that redirects assignments from old names to their successors."""

    def __setattr__(self, name: str, value: Any) -> None:
        # The import system binds submodules by assignment, and they must stay on their package.
        if not isinstance(value, ModuleType) and (successor := _find_successor(self, name)):
            _replaced.setdefault((self.__name__, name), []).append(getattr(*successor))
            setattr(*successor, value)
        else:
            super().__setattr__(name, value)

    def __delattr__(self, name: str) -> None:
        """Undo the last assignment to an old name. `mock.patch` restores names outside `__dict__` by deleting them."""
        if (values := _replaced.get((self.__name__, name))) and (successor := _find_successor(self, name)):
            setattr(*successor, values.pop())
        else:
            super().__delattr__(name)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle by reference. cloudpickle does so by itself only for the exact type `ModuleType`."""
        return importlib.import_module, (self.__name__,)


def _resolve_old_name(module: ModuleType, fallback: Callable[[str], Any] | None, name: str) -> Any:
    if name == "__all__":
        return _star_names(module)
    if (old_path := f"{_PARENTS.get(module.__name__)}.{name}") in MOVED:
        return importlib.import_module(old_path)
    if successor := _find_successor(module, name):
        return getattr(*successor)
    if fallback:
        return fallback(name)
    raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")


def _find_successor(module: ModuleType, name: str) -> tuple[ModuleType, str] | None:
    """Return the module and attribute that an old name stands for, or None if `name` is not an old name."""
    path = module.__name__
    if target := RENAMED.get(path, {}).get(name):
        new_path, _, new_name = target.rpartition(":")
        return importlib.import_module(new_path or path), new_name
    if path in FORWARDED and not name.startswith("__") and name not in vars(module):
        submodule = importlib.import_module(FORWARDED[path])
        if hasattr(submodule, name):
            return submodule, name
    return None


def _star_names(module: ModuleType) -> list[str]:
    """List the current and old names that `import *` takes from a module that defines no `__all__`."""
    names = {*vars(module), *RENAMED.get(module.__name__, ())}
    if module.__name__ in FORWARDED:
        names.update(_star_names(importlib.import_module(FORWARDED[module.__name__])))
    return sorted(name for name in names if not name.startswith("_"))
