"""The bundled `netlab` network emulator. Run it as root with `python -m ps.experiments.emulator`.

Its files import only the standard library, so that they start quickly as standalone scripts.
"""
