"""The recording of a server's commits that `psctl replay` reads."""
