"""Dynamic embedding tables: parameters whose rows are created on demand for arbitrary integer ids.

A table is partitioned into buckets by a hash of the id, called its key. Each bucket is placed on a server like any
other slice, but pushes and pulls transfer only the rows that they use.

Shape suffixes: N ids in a call, U unique keys, R stored rows, E index entries, D columns, B buckets.
"""
