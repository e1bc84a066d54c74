"""Human-readable byte counts for messages and reports."""

from functools import partial


def format_bytes(nbytes: float, binary: bool = False) -> str:
    """Format a byte count in decimal units (`2.6 kB`, `4.2 MB`) or binary units (`20 MiB`, `1.5 GiB`)."""
    if binary:
        return f"{nbytes / 2**30:.1f} GiB" if nbytes >= 2**30 else f"{nbytes / 2**20:.0f} MiB"
    return f"{nbytes / 1e6:,.1f} MB" if nbytes >= 1e5 else f"{nbytes / 1e3:.1f} kB"


format_memory = partial(format_bytes, binary=True)  # operating systems and container limits use binary units
