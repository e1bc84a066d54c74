"""Experiment sweeps (`psctl sweep`) and their reports (`psctl report`).

An experiment file defines *arms*, the configurations to compare. A *cell* is one run of one arm with one seed. A cell's
*world* is its execution mode: the simulator, local processes, or network namespaces (netlab).
"""
