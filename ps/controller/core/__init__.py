"""The controller state machine, without I/O."""
