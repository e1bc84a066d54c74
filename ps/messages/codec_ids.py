"""Registry of the codec ids with a fixed meaning in the `codec_K` field of a message.

An id is one byte. The built-in codecs use 1 to 10, and 12 to 251 are documented as free for custom codecs, so no
further id can be reserved. Recordings store these numbers.
"""

RAW = 0  # the uncompressed slice
FACTORS = 11  # in a push, a factored gradient; in a pull reply, a step descriptor
WRITTEN = 252  # values that the training script wrote to its parameters
RULE = 253  # per-parameter optimizer settings
SOME = 254  # gradients for only some of the parameters that share a slice
SAME = 255  # in a pull reply: the receiver's copy is up to date

# Embedding table rows. The id has this meaning only for table slices; on dense slices a custom codec may use it.
ROWS = 251

NOTES = frozenset({RULE, WRITTEN})  # frames that carry parameter overrides instead of gradients

# Ids that no codec may use, with descriptions for error messages.
TAKEN = {
    RAW: "the raw slice",
    FACTORS: "factored gradients",
    WRITTEN: "written values",
    RULE: "optimizer overrides",
    SOME: "partial bundles",
    SAME: "unchanged values",
}
