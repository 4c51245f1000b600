"""Runs mini-swe-agent inside a VM, and undoes its last steps. It continues from there, with its conversation.

usage: undo_agent.py FOLDER, where FOLDER has the packages of undo_agent.txt
"""

import json
import subprocess
import sys

import forkypig

# The model is a script, and each of its commands prints another number each time.
AGENT = """
import subprocess
from minisweagent.agents.default import DefaultAgent
from minisweagent.environments.local import LocalEnvironment
from minisweagent.models.test_models import DeterministicModel, make_output

class Agent(DefaultAgent):
    def step(self):
        messages = super().step()
        subprocess.run(["fpguest", "checkpoint", "-m", f"turn {self.n_calls}"])
        return messages

commands = ["shuf -i 1-999999999 -n 1"] * 3 + ["echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT"]
model = DeterministicModel(outputs=[make_output("", [{"command": one}], cost=0) for one in commands])
prompts = {"system_template": "You draw numbers.", "instance_template": "{{task}}"}
Agent(model, LocalEnvironment(), cost_limit=0, output_path="/root/chat.json", **prompts).run("Draw three.")
"""
NO_STEP = {"FORKYPIG_STEP": ""}


def numbers(vm: forkypig.Vm) -> list[str]:
    """Waits for the agent's end, and returns the outputs in its conversation."""
    vm.run("until [ -e /root/done ]; do sleep 1; done", env=NO_STEP, timeout=600)
    messages = json.loads(vm.read("/root/chat.json"))["messages"]
    return [one["extra"]["raw_output"].strip() for one in messages if "raw_output" in one.get("extra", {})]


with forkypig.Cluster() as cluster, cluster.create("coder", image="debian", memory_mib=512, ttl=3600) as vm:
    vm.run("tar -x -C /opt", stdin=subprocess.check_output(["tar", "-c", "-C", sys.argv[1], "."]))
    vm.write("/opt/agent.py", AGENT)
    vm.set_checkpoints()

    vm.run("python3 /opt/agent.py && touch /root/done", env=NO_STEP)
    print("first run: ", *numbers(vm))

    vm.undo(2)
    print("after undo:", *numbers(vm))
