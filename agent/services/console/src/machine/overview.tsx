// The facts about a VM or a snapshot.

import type { VNode } from "preact";
import { type Api, call } from "../api/client";
import { snapshots, vms } from "../api/cluster";
import { nameOf } from "../api/session";
import { copies, duration, machine, pairs, rates, size, time, word } from "../format";
import { href } from "../route";
import { snapshotName } from "../tree/forest";
import { Chart } from "../ui/chart";
import { useLoad } from "../ui/load";
import { Command, Facts, Problem } from "../ui/parts";

interface Sample {
  at: number;
  cpu: number;
  memory: number;
  vm: Api["Vm"];
}

async function sample(id: string | undefined, signal: AbortSignal, samples: Sample[] = []): Promise<Sample[]> {
  const vm = await call("VmService/GetVm", { vm: id }, { signal });
  const [at, last] = [Date.now() / 1000, samples.at(-1)];
  const cpu = last?.vm.cpuSeconds ? Math.max(0, ((vm.cpuSeconds ?? 0) - last.vm.cpuSeconds) / (at - last.at)) : 0;
  return [...samples.slice(-120), { at, cpu, memory: Number(vm.memoryUse?.privateBytes ?? 0), vm }];
}

const tags = (values?: Record<string, string>): VNode[] | undefined =>
  values &&
  pairs(values).map((pair) => (
    <span key={pair} class="tag">
      {pair}
    </span>
  ));

const mount = ({ path, volume, readOnly }: Api["VolumeMount"]): VNode => (
  <div key={path}>
    {volume ? <a href="#/volumes">{volume}</a> : "(hidden)"} at <code>{path}</code>
    {readOnly && ", read-only"}
  </div>
);

function vmLink(id?: string, name?: string): VNode | string | undefined {
  if (!id) return undefined;
  return vms.value.has(id) ? <a href={href(`#/vm/${id}`)}>{name}</a> : `${name} (deleted)`;
}

/** The named snapshot of its parent from which a VM comes, or else that parent. A pause adds snapshots of the VM itself. */
function origin(vm: Api["Vm"]): VNode | string | undefined {
  let snapshot = snapshots.value.get(vm.snapshot ?? "");
  while (snapshot && snapshot.vm === vm.id) snapshot = snapshots.value.get(snapshot.parent ?? "");

  const name = snapshot && snapshot.vm === vm.parent && snapshotName(snapshot);
  if (name) return <a href={href(`#/snapshot/${snapshot?.id}`)}>@{name}</a>;
  // The template says more than the VM of its build.
  if (vm.sandbox && !vms.value.has(vm.parent ?? "")) return undefined;
  return vmLink(vm.parent, vm.parentName);
}

export function VmOverview({ vm }: { vm: Api["Vm"] }): VNode {
  const { value = [], error } = useLoad<Sample[]>((signal, earlier) => sample(vm.id, signal, earlier), 1000);
  const latest = (!error && value.at(-1)?.vm) || vm;
  // Nothing is measured without a process, or on a host that does not answer.
  const samples = latest.memoryUse ? value.filter((one) => one.vm.memoryUse) : [];
  const { copies: copied, guest, memoryUse, rates: limits, warnings = [] } = latest;
  return (
    <>
      <Problem error={error} />
      {[vm.reason, ...warnings].map(
        (text) =>
          text && (
            <p key={text} class="problem">
              {text}
            </p>
          ),
      )}
      <div class="charts">
        <Chart
          title="Processor"
          points={samples.slice(1).map(({ at, cpu }) => [at, cpu])}
          least={1}
          show={(part) => `${Math.round(100 * part)} %`}
        />
        <Chart title="Private memory" points={samples.map(({ at, memory }) => [at, memory])} least={1} show={size} />
      </div>
      <Facts
        of={{
          Host: vm.node,
          Copies: copied && copies(copied),
          "Forked from": origin(vm),
          Template: vm.sandbox?.template,
          Metadata: tags(vm.sandbox?.metadata),
          "Fork took": vm.forkMs && duration(vm.forkMs),
          Image: vm.image,
          Machine: `${machine(vm.cpus, vm.memoryBytes)}, ${size(vm.diskBytes)} disk`,
          Maxima: machine(vm.maxCpus, vm.maxMemoryBytes),
          "Rate limits": rates(limits),
          Volumes: vm.volumes?.map(mount),
          "Shared memory": memoryUse && size(memoryUse.sharedBytes),
          "Free in the guest": guest?.availableBytes && size(guest.availableBytes),
          System: guest && [guest.os, guest.kernel].filter(Boolean).join(", "),
          Labels: tags(vm.labels),
          "Public ports": vm.exposed?.join(", "),
          Owner: vm.owner,
          Created: time(vm.createdAt),
          Expires: time(vm.expiresAt),
          Id: <code>{vm.id}</code>,
        }}
      />
      <Command words={["vm", "show", nameOf(vm)]} />
    </>
  );
}

export function SnapshotOverview({ snapshot }: { snapshot: Api["Snapshot"] }): VNode {
  // No event announces a new copy.
  const latest = useLoad((signal) => call("SnapshotService/GetSnapshot", { snapshot: snapshot.id }, { signal }), 2000);
  return (
    <>
      {snapshot.reason && <p class="problem">{snapshot.reason}</p>}
      <Facts
        of={{
          VM: !snapshot.build && vmLink(snapshot.vm, snapshot.vmName),
          "VM was paused": snapshot.capture?.pauseMs && duration(snapshot.capture.pauseMs),
          Image: snapshot.image,
          Machine: machine(snapshot.cpus, snapshot.memoryBytes),
          Maxima: machine(snapshot.maxCpus, snapshot.maxMemoryBytes),
          Tags: snapshot.tags?.join(", "),
          Copies: copies(latest.value ?? snapshot),
          Safety: word(snapshot.safety),
          Added: size(snapshot.addedBytes),
          "Deleting frees": size(snapshot.freedBytes),
          Owner: snapshot.owner,
          Created: time(snapshot.createdAt),
          Expires: time(snapshot.expiresAt),
          Id: <code>{snapshot.id}</code>,
        }}
      />
      {snapshot.hasScreen && <a href={`#/wall/${snapshot.id}`}>Screens of its forks</a>}
      <Command words={["snapshot", "show", nameOf(snapshot)]} />
    </>
  );
}
