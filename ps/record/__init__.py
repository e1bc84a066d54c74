"""Reading and replaying recordings, the per-server logs of applied updates that `psctl run --record` writes."""
