"""Registry of the codec ids with a fixed meaning in the `codec_K` field of a message.

An id is one byte. The built-in codecs use 1 to 10, and 12 to 251 are documented as free for custom codecs, so no
further id can be reserved. Recordings store these numbers.
"""

RAW = 0  # the uncompressed slice
FACTORS = 11  # in a push, a factored gradient; in a pull reply, a step descriptor
WRITTEN_VALUES = 252  # values that the training script wrote to its parameters
OPTIMIZER_OVERRIDE = 253  # per-parameter optimizer settings
PARTIAL_BUNDLE = 254  # gradients for only some of the parameters that share a slice
UNCHANGED = 255  # in a pull reply: the receiver's copy is up to date

# Embedding table rows. The id has this meaning only for table slices; on dense slices a custom codec may use it.
TABLE_ROWS = 251

# frames that carry parameter overrides instead of gradients
OVERRIDE_IDS = frozenset({OPTIMIZER_OVERRIDE, WRITTEN_VALUES})

# Ids that no codec may use, with descriptions for error messages.
RESERVED_IDS = {
    RAW: "the raw slice",
    FACTORS: "factored gradients",
    WRITTEN_VALUES: "written values",
    OPTIMIZER_OVERRIDE: "optimizer overrides",
    PARTIAL_BUNDLE: "partial bundles",
    UNCHANGED: "unchanged values",
}
