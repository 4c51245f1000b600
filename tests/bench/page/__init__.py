"""Turns the results of benchmarks into the tables of docs/benchmarks.md."""
