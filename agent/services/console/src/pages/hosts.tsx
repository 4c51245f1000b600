// The hosts of the cluster.

import type { VNode } from "preact";
import { type Api, call } from "../api/client";
import { hosts } from "../api/cluster";
import { isAdmin } from "../api/session";
import { count, pairs, size, word } from "../format";
import { href } from "../route";
import { type Action, Actions } from "../ui/action";
import { Bar, Command, Facts, State } from "../ui/parts";

export function Hosts(): VNode {
  return (
    <>
      <div class="grid">
        {hosts.value.map((node) => (
          <Host key={node.id} node={node} />
        ))}
      </div>
      <Command words={["node", "ls", "-o", "wide"]} />
    </>
  );
}

function Host({ node }: { node: Api["Node"] }): VNode {
  const { name = "", capacity, room, drain: draining } = node;
  const memory = Number(capacity?.memoryBytes);
  return (
    <article class="card stack" aria-label={name}>
      <header class="spread">
        <h2>
          {name} <span class="tag">{node.leader ? "leader" : word(node.role)}</span>
        </h2>
        <State of={node.state} />
      </header>
      <Facts
        of={{
          VMs: <a href={href("#/", { q: name })}>{count(node.vms ?? 0, "VM")}</a>,
          Memory: room && capacity && (
            <Bar value={memory - Number(room.freeMemoryBytes ?? 0)} max={memory} show={size} />
          ),
          "Free disk": room && size(room.freeDiskBytes),
          "Waiting for room": !!node.queuedRequests && count(node.queuedRequests, "request"),
          Processors: capacity?.cpus,
          QEMU: capacity?.qemuVersion && `${capacity.qemuVersion} (${capacity.accelerators?.join(", ")})`,
          Agent: capacity?.agentVersion,
          Address: node.address,
          Labels: pairs(node.labels).join(", "),
          "New VMs": !node.schedulable && "not taken",
          Moving: draining?.moving?.join(", "),
          Staying: draining?.stays?.map(({ vm, reason }) => `${vm}: ${reason}`).join("; "),
          Problems: capacity?.problems?.join("; "),
        }}
      />
      {isAdmin() && <Actions of={[cordon(name, !node.schedulable), !draining && drain(name)]} />}
    </article>
  );
}

const cordon = (node: string, schedulable: boolean): Action => ({
  verb: schedulable ? "Uncordon" : "Cordon",
  object: node,
  effect: schedulable ? "The host takes new VMs again." : "The host keeps its VMs, but takes no new ones.",
  command: () => ["node", schedulable ? "uncordon" : "cordon", node],
  run: () => call("NodeService/CordonNode", { node, schedulable }),
});

const drain = (node: string): Action => ({
  verb: "Drain",
  object: node,
  effect: "Moves all VMs to other hosts.",
  command: () => ["node", "drain", node, "--no-wait"],
  run: () => call("NodeService/DrainNode", { node }),
});
