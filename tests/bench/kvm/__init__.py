"""The measurements of `deploy/bench.sh kvm`: forks and snapshots of a guest that writes to its memory in between.

`measure` runs on the host with KVM and prints records. `report` makes tables of them, on any machine.
"""
