"""Grouping of flags into titled sections in `--help`.

Typer's own help panels need Rich formatting, which `psctl` disables in favor of plain text.
"""

from __future__ import annotations

from typing import Any

from typer.core import TyperCommand

# Section title -> parameter names, in display order. Unlisted parameters appear last, under OTHER_SECTION.
SECTIONS = {
    "Arguments": ("script", "args"),
    "Connection": ("controller", "host", "port", "key", "insecure"),
    "Cluster": ("nproc_per_node", "nnodes", "servers", "workers", "parts", "slice_elements", "evaluator"),
    "Training": ("consistency", "optimizer", "schedule", "clip_norm", "clip_value", "epoch_share", "seed"),
    "Communication": ("compression", "push_compression", "pull_compression", "factors", "transport", "inflight_clocks"),
    "Stopping": ("stop_after", "stop_when", "patience"),
    "Checkpoints": ("save", "checkpoint_dir", "checkpoint_every", "checkpoint_keep", "resume"),
    "Fault tolerance": ("max_restarts", "max_skipped_steps", "on_worker_loss", "replicas", "state"),
    "Timeouts": ("timeout_s", "resend_s", "lease_s", "restart_s", "server_lease_s"),
    "Remote hosts": ("on", "hosts", "engine_args", "env", "dry_run"),
    "Monitoring": ("page", "http", "log_dir", "log_to", "quiet", "detach"),
    "Debugging and experiments": ("trace", "record", "compute_s", "stragglers"),
}
OTHER_SECTION = "General"


class SectionedCommand(TyperCommand):
    """A command whose help groups its flags by `SECTIONS`."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        records = {param.name: record for param in self.get_params(ctx) if (record := param.get_help_record(ctx))}
        sections = {
            title: [records.pop(name) for name in names if name in records] for title, names in SECTIONS.items()
        }
        sections[OTHER_SECTION] = list(records.values())
        for title, rows in sections.items():
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)
