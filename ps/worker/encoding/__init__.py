"""Conversion between a script's named arrays and the encoded slices that are sent to servers."""
