"""The live web dashboard and Prometheus endpoint of a run, served by the controller's process."""
