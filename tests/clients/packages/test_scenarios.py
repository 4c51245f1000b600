"""Runs scenarios.yaml with both packages. Each runner only makes the calls, and returns their outcomes as JSON."""

import dataclasses
import json
import re
from functools import reduce
from pathlib import Path

import forkypig
import pytest
import yaml
from google.protobuf import json_format
from google.protobuf.message import Message

from support import unique

HERE = Path(__file__).parent
SCENARIOS = yaml.safe_load((HERE / "scenarios.yaml").read_text())


def snake(name):
    return re.sub("[A-Z]", lambda letter: f"_{letter[0].lower()}", name)


def find(names, path):
    def below(value, part):
        if isinstance(value, dict):
            return value[part]
        return value[int(part)] if part.isdigit() else getattr(value, snake(part))

    return reduce(below, path.split("."), names)


def resolved(names, value):
    return find(names, value[1:]) if isinstance(value, str) and value.startswith("$") else value


def plain(value):
    if isinstance(value, Message):
        return json_format.MessageToDict(value)
    if isinstance(value, forkypig.Result):
        return {key.replace("_c", "C"): plain(field) for key, field in dataclasses.asdict(value).items()}
    if isinstance(value, (forkypig.Vm, forkypig.Snapshot)):
        return {"id": value.id}
    if isinstance(value, list):
        return list(map(plain, value))
    return value.decode() if isinstance(value, bytes) else value


def in_python(steps, names):
    with forkypig.Cluster() as cluster:
        names |= {"cluster": cluster, "vm": cluster.snapshot("base").fork()[0]}
        for step in steps:
            options = {snake(key.removesuffix("Ms")): value / 1000 if key.endswith("Ms") else resolved(names, value)
                       for key, value in step.get("options", {}).items()}
            try:
                result = find(names, step["call"])(*(resolved(names, one) for one in step.get("args", [])), **options)
            except forkypig.Error as error:
                details = {"reason": error.reason, "result": plain(getattr(error, "result", None))}
                yield {"throws": type(error).__name__, "gives": details, "message": str(error)}
            else:
                names[step.get("as")] = result
                yield {"gives": plain(result)}


def contains(whole, part, names):
    if isinstance(part, dict):
        return isinstance(whole, dict) and all(key in whole and contains(whole[key], part[key], names) for key in part)
    if isinstance(part, list):
        return isinstance(whole, list) and len(whole) == len(part) and all(
            contains(one, other, names) for one, other in zip(whole, part))
    return whole == resolved(names, part)


@pytest.mark.parametrize("package", ["python", "typescript"])
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario(request, tmp_path, package, scenario):
    steps, names = SCENARIOS[scenario], {"unique": unique(), "folder": str(tmp_path)}
    if package == "python":
        outcomes = list(in_python(steps, names))
    else:
        outcomes = json.loads(request.getfixturevalue("node")(HERE / "scenarios.ts", json.dumps([steps, names])))

    results = {}
    for step, outcome in zip(steps, outcomes, strict=True):
        assert outcome.get("throws") == step.get("throws"), (step, outcome)
        assert "gives" not in step or contains(outcome["gives"], step["gives"], results), (step, outcome)
        results[step.get("as")] = outcome["gives"]
