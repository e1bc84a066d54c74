"""The controller: manages membership, parameter placement, barriers and checkpoints for a job."""
