// The facts about a VM or a snapshot.

import type { VNode } from "preact";
import { type Api, call } from "../api/client";
import { nameOf } from "../api/session";
import { count, duration, pairs, size, time, word } from "../format";
import { href } from "../route";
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

export function VmOverview({ vm }: { vm: Api["Vm"] }): VNode {
  const { value: samples = [], error } = useLoad<Sample[]>((signal, earlier) => sample(vm.id, signal, earlier), 1000);
  const { guest, memoryUse, warnings = [] } = samples.at(-1)?.vm ?? vm;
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
          "Forked from": vm.parent && <a href={href(`#/vm/${vm.parent}`)}>{vm.parentName}</a>,
          "Fork took": vm.forkMs && duration(vm.forkMs),
          Image: vm.image,
          Machine: `${count(vm.cpus ?? 0, "processor")}, ${size(vm.memoryBytes)} memory, ${size(vm.diskBytes)} disk`,
          "Shared memory": memoryUse && size(memoryUse.sharedBytes),
          "Free in the guest": guest?.availableBytes && size(guest.availableBytes),
          System: guest && [guest.os, guest.kernel].filter(Boolean).join(", "),
          Labels:
            vm.labels &&
            pairs(vm.labels).map((label) => (
              <span key={label} class="tag">
                {label}
              </span>
            )),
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
  return (
    <>
      {snapshot.reason && <p class="problem">{snapshot.reason}</p>}
      <Facts
        of={{
          VM: snapshot.vm && <a href={href(`#/vm/${snapshot.vm}`)}>{snapshot.vmName}</a>,
          "VM was paused": snapshot.capture?.pauseMs && duration(snapshot.capture.pauseMs),
          Image: snapshot.image,
          Tags: snapshot.tags?.join(", "),
          Hosts: snapshot.nodes?.join(", "),
          Safety: word(snapshot.safety),
          Added: size(snapshot.addedBytes),
          "Deleting frees": size(snapshot.freedBytes),
          Owner: snapshot.owner,
          Created: time(snapshot.createdAt),
          Expires: time(snapshot.expiresAt),
          Id: <code>{snapshot.id}</code>,
        }}
      />
      <Command words={["snapshot", "show", nameOf(snapshot)]} />
    </>
  );
}
