"""Tries several fixes at once, each in its own fork of one warm machine, and continues with the best."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import forkypig

# The program /root/largest shall print the largest number of its input.
CASES = {"1\n3\n2\n": "3", "9\n10\n": "10", "-5\n-2\n": "-2"}
# A model would propose these. The last one wrecks its machine, which harms no other.
ATTEMPTS = [
    "sed -i 's/^/sort | /' /root/largest",
    "sed -i 's/^/sort -n | /' /root/largest",
    "rm -r /root /etc",
]


def score(vm: forkypig.Vm, attempt: str) -> int:
    """Applies an attempt, and returns the number of cases that pass."""
    vm.run(attempt, timeout=60, check=False)
    return sum(
        vm.run("sh /root/largest", stdin=numbers, timeout=60, check=False).stdout.text.strip() == expected
        for numbers, expected in CASES.items()
    )


def main() -> None:
    with forkypig.Cluster() as cluster, ExitStack() as cleanup:
        # Do the slow setup once: clone, install, start servers.
        warm = cleanup.enter_context(cluster.create("attempts", image="tiny", ttl=600))
        warm.write("/root/largest", "tail -n 1\n")

        forks = [cleanup.enter_context(fork) for fork in warm.fork(len(ATTEMPTS), ttl=600)]
        with ThreadPoolExecutor() as threads:
            scores = list(threads.map(score, forks, ATTEMPTS))
        for attempt, passed in zip(ATTEMPTS, scores):
            print(f"{passed} of {len(CASES)}: {attempt}")

        # The winner still runs, so work can continue in it.
        best = forks[scores.index(max(scores))]
        print("best:", best.read("/root/largest").text.strip())


if __name__ == "__main__":
    main()
