"""Forks and snapshots of guests that work, on one node. `deploy/bench.sh work` runs this."""
