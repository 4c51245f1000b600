// The live screens of a VM and of all its forks, or of the forks of a snapshot.

import type { VNode } from "preact";
import type { Api } from "../api/client";
import { vms } from "../api/cluster";
import { nameOf } from "../api/session";
import { vmActions } from "../machine/actions";
import { LiveScreen } from "../machine/screen";
import { route } from "../route";
import { Actions } from "../ui/action";
import { Empty, State } from "../ui/parts";

const VERBS = ["Fork", "Delete"];

export function Wall(): VNode {
  const shown = lineage(route.value.id).filter((vm) => vm.screen);
  if (shown.length === 0) return <Empty>There is no VM or fork with a screen here that you may see.</Empty>;
  return (
    <ul class="wall">
      {shown.map((vm) => (
        <Tile key={vm.id} vm={vm} />
      ))}
    </ul>
  );
}

function Tile({ vm }: { vm: Api["Vm"] }): VNode {
  return (
    <li>
      <a href={`#/vm/${vm.id}/screen`} aria-label={`Open ${nameOf(vm)}`}>
        <LiveScreen vm={vm} />
      </a>
      <div class="caption">
        <strong>{nameOf(vm)}</strong>
        <State of={vm.state} />
        <span class="muted">{vm.node}</span>
        <Actions of={vmActions(vm).filter((one) => one && VERBS.includes(one.verb))} />
      </div>
    </li>
  );
}

/** A VM, then its forks, then theirs. The forks of a deleted VM still name it. */
function lineage(id: string): Api["Vm"][] {
  const forks = new Map<string, Api["Vm"][]>();
  for (const vm of vms.value.values()) {
    const siblings = forks.get(vm.parent ?? "") ?? [];
    siblings.push(vm);
    forks.set(vm.parent ?? "", siblings);
  }

  const ofSnapshot = [...vms.value.values()].filter((vm) => vm.snapshot === id).sort(byName);
  const ids = new Set(id ? [id, ...ofSnapshot.map((vm) => vm.id ?? "")] : []);
  for (const parent of ids) for (const vm of (forks.get(parent) ?? []).sort(byName)) ids.add(vm.id ?? "");
  return [...ids].flatMap((one) => vms.value.get(one) ?? []);
}

const byName = (one: Api["Vm"], other: Api["Vm"]): number =>
  (one.name ?? "").localeCompare(other.name ?? "", "en", { numeric: true });
