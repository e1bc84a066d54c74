"""The launcher: starts, monitors and stops the processes of a run, locally or on remote hosts."""
