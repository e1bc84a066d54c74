"""Module-level names of earlier releases and their current names. The import hook in `ps.moved` serves them."""

# current module path -> old name -> "new_name", or "other.module:new_name" if the definition moved
RENAMED: dict[str, dict[str, str]] = {
    "ps.compression.bundles": {"SOME": "ps.messages.codec_ids:SOME"},
    "ps.compression.overrides": {"NOTES": "ps.messages.codec_ids:NOTES", "WRITTEN": "ps.messages.codec_ids:WRITTEN"},
    "ps.messages.fields": {
        "FACTORS": "ps.messages.codec_ids:FACTORS",
        "RAW": "ps.messages.codec_ids:RAW",
        "SAME": "ps.messages.codec_ids:SAME",
    },
    "ps.tables.frame": {"ROWS": "ps.messages.codec_ids:ROWS"},
    "ps.controller.core.controller": {"Order": "ps.controller.core.context:ShardCommand"},
    "ps.controller.rpc.failover": {"Replacing": "ps.controller.rpc.router:Hub"},
    "ps.controller.rpc.reconnect": {"Returning": "ps.controller.rpc.router:Hub"},
    "ps.controller.rpc.router": {
        "FLUSH_S": "ps.controller.rpc.connection_table:FLUSH_S",
        "TIMER_S_MAX": "ps.controller.rpc.recovery:TIMER_S_MAX",
    },
    "ps.sim.scale": {"SHAPES": "ps.sim.scale_context:SHAPES", "Shape": "ps.sim.scale_context:Shape"},
    "ps.compression.summary": {"in_mb": "ps.units:format_bytes"},
    "ps.control.host_info": {"in_words": "ps.units:format_memory"},
    "ps.worker.io.event_loop": {"Hear": "ps.worker.io.features:Handler", "Lent": "ps.worker.ops.data_leases:Leases"},
    "ps.worker.io.payloads": {"Payloads": "Sending"},
}
