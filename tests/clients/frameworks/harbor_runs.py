"""Runs Harbor's command line."""

import json
import os
import subprocess
import sys
from pathlib import Path

OURS = "forkypig.harbor:Environment"


def start(tasks, jobs, *options, environment=OURS, **variables):
    command = [Path(sys.executable).with_name("harbor"), "run", "-a", "oracle", "-e", environment, "-p", tasks]
    variables = os.environ | {"HARBOR_TELEMETRY": "0", "HOME": str(jobs)} | variables
    return subprocess.Popen([*command, "-o", jobs, *map(str, options)], env=variables)


def results(process, jobs):
    """Waits for the end, and returns the result of each trial."""
    assert process.wait() == 0
    return [json.loads(file.read_text()) for file in jobs.glob("*/*/result.json")]


def run(tasks, jobs, *options, **more):
    return results(start(tasks, jobs, *options, **more), jobs)


def outcomes(trials):
    """Returns the reward of each trial, or the type and the message of its exception."""
    return [
        "{exception_type}: {exception_message}".format(**trial["exception_info"]) if trial["exception_info"]
        else trial["verifier_result"]["rewards"]["reward"]
        for trial in trials
    ]
