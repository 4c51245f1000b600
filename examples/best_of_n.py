"""Tries several fixes at once, each in its own fork of one warm machine, and brings the best one home."""

import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import forkypig

# The program /src/largest shall print the largest number of its input.
CASES = {"1\n3\n2\n": "3", "9\n10\n": "10", "-5\n-2\n": "-2"}
# A model would propose these. The last one wrecks its machine, which harms no other.
ATTEMPTS = [
    "sed -i 's/^tail/sort | &/' /src/largest",
    "sed -i 's/^tail/sort -n | &/' /src/largest",
    "rm -r /src /etc",
]


def score(vm: forkypig.Vm, attempt: str) -> int:
    """Applies an attempt, and returns the number of cases that pass."""
    vm.run(attempt, timeout=60, check=False)
    return sum(
        vm.run("sh /src/largest", stdin=numbers, timeout=60, check=False).stdout.text.strip() == expected
        for numbers, expected in CASES.items()
    )


def main() -> None:
    with forkypig.Cluster() as cluster, ExitStack() as cleanup:
        project = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        program = project / "largest"
        program.write_text("#!/bin/sh\n\ntail -n 1\n")

        # Do the slow setup once: clone, install, start servers.
        warm = cleanup.enter_context(cluster.create("attempts", image="tiny", ttl=600))
        warm.run("mkdir /src")
        warm.write("/src/largest", program.read_text())

        forks = [cleanup.enter_context(fork) for fork in warm.fork(len(ATTEMPTS), ttl=600)]
        with ThreadPoolExecutor() as threads:
            scores = list(threads.map(score, forks, ATTEMPTS))
        for attempt, passed in zip(ATTEMPTS, scores):
            print(f"{passed} of {len(CASES)}: {attempt}")

        # Meanwhile, the user has edited another line. The winner's change is merged with that.
        program.write_text(program.read_text().replace("#!/bin/sh", "#!/bin/sh -e"))
        best = forks[scores.index(max(scores))]
        for change in best.apply("/src", project).changes:
            print(change.action, change.path)
        print(program.read_text(), end="")


if __name__ == "__main__":
    main()
