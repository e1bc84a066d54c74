"""The package version, in a module without imports so that any layer can use it."""

__version__ = "0.1.0.dev0"
