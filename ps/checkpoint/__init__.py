"""Checkpoint storage: file formats, directory and object store backends, retention and export.

This package does not depend on the worker, server or controller cores, or on the cluster's transport.
"""
