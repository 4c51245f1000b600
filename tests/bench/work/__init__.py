"""The benchmarks of `deploy/bench.sh` that need one agent and its command line."""
