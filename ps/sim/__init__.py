"""Deterministic simulation of a cluster in virtual time."""
