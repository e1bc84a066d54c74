"""The worker state machine, without I/O: clocks, push sequence numbers, pull state and retransmission."""
