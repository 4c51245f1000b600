// The ports of a guest, and its connections to the outside.

import type { VNode } from "preact";
import { type Api, call, list } from "../api/client";
import { runScript } from "../api/guest";
import { mayChange, nameOf, session } from "../api/session";
import { time, word } from "../format";
import { type Action, Actions } from "../ui/action";
import { Loaded, useLoad } from "../ui/load";
import { Command, Empty, Problem, State, Table } from "../ui/parts";

/** In /proc/net/tcp: the local port, the remote address, and the state LISTEN. */
const LISTENER = /:([0-9A-F]{4}) 0{8,32}:0000 0A /g;

export function Ports({ vm }: { vm: Api["Vm"] }): VNode {
  const { value, error } = useLoad(async (signal) => {
    // A call would wake a sleeping VM.
    if (vm.state !== "VM_STATE_RUNNING") throw new Error(`The VM is ${word(vm.state)}.`);
    const sockets = await runScript(vm.id ?? "", "cat /proc/net/tcp*", "", 1 << 20, signal);
    return Array.from((await sockets.text()).matchAll(LISTENER), ([, port]) => Number(`0x${port}`));
  }, 5000);
  const listening = error ? undefined : value;
  const ports = [...new Set([listening ?? [], vm.exposed ?? [], vm.publish ?? []].flat())].sort(
    (one, other) => one - other,
  );
  const isPublic = (port: number): boolean => vm.exposed?.includes(port) ?? false;
  const address = (port: number): string =>
    `${location.protocol}//${port}-${vm.id}.${session.value.domain}:${location.port}/`;
  return (
    <>
      <Problem error={error} />
      <Table
        label="Ports"
        rows={ports}
        empty={listening && <Empty>No program listens. Start a server in the guest, and its port appears here.</Empty>}
        columns={{
          Port: (port) =>
            isPublic(port) ? (
              <a href={address(port)} target="_blank" rel="noopener noreferrer">
                {port}
              </a>
            ) : (
              port
            ),
          State: (port) => listening && <State of={listening.includes(port) ? "listening" : "closed"} />,
          "Web address": (port) => (isPublic(port) ? "public" : "needs a key"),
          "On the host": (port) =>
            vm.ports?.filter(({ guestPort }) => guestPort === port).map((one) => `${one.address}:${one.port}`),
          Actions: (port) => <Actions of={[mayChange(vm) && toggle(vm, port, isPublic(port))]} />,
        }}
      />
      {ports[0] !== undefined && <Command words={["forward", nameOf(vm), String(ports[0])]} />}
    </>
  );
}

const toggle = (vm: Api["Vm"], port: number, isPublic: boolean): Action => ({
  verb: isPublic ? "Hide" : "Expose",
  object: `port ${port}`,
  effect: isPublic
    ? "Its web address needs an API key again."
    : "Everybody who reaches the gateway can use this port, without a key.",
  command: () => ["vm", "expose", nameOf(vm), String(port), ...(isPublic ? ["--stop"] : [])],
  run: () => call("GatewayService/SetServing", { vm: vm.id, ...(isPublic ? { hide: port } : { expose: port }) }),
});

export function Connections({ vm }: { vm: Api["Vm"] }): VNode {
  const journal = useLoad(
    (signal) => list("EgressService/ReadConnections", { vm: vm.id }, (part) => part.connections, signal),
    2000,
  );
  return (
    <>
      <Loaded of={journal}>
        {(all) => (
          <Table
            label="Connections"
            rows={all.toReversed()}
            empty={<Empty>The guest has not tried to connect to anything.</Empty>}
            columns={{
              Time: ({ at }) => time(at),
              Destination: ({ protocol, name, address, port }) =>
                `${protocol} ${name ?? address}${port ? `:${port}` : ""}`,
              Result: ({ allowed }) => <State of={allowed ? "allowed" : "refused"} />,
              Reason: ({ rule, problem }) => problem ?? rule,
            }}
          />
        )}
      </Loaded>
      <Command words={["vm", "connections", nameOf(vm), "-f"]} />
    </>
  );
}
