"""The measurements of `deploy/bench.sh kvm`: forks and snapshots of a guest that writes to its memory in between.

`measure` runs on the host with KVM and prints a record. `report` makes tables and a chart, on any machine.
"""
