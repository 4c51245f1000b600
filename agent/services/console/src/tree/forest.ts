// Arranges VMs and named snapshots by their ancestry. Pure.

import type { Api } from "../api/client";
import { duration, pairs, size, word } from "../format.ts";

export interface Branch {
  kind: "vm" | "snapshot" | "group";
  id: string;
  name: string;
  state: string;
  detail: string;
  /** How long the fork took. */
  took?: string;
  /** What a search looks at, in lower case. */
  text: string;
  /** For a group, the states of all that it stands for. */
  states?: string[];
  children: Branch[];
}

/** Few of the VMs change between two trees. */
const described = new WeakMap<Api["Vm"], Branch>();

export const snapshotName = ({ name, tags }: Api["Snapshot"]): string | undefined => name ?? tags?.[0];

/** The named snapshots of a VM and the one that it comes from, newest first. Suspensions and undos leave others. */
export function ownSnapshots(vm: Api["Vm"], snapshots: Map<string, Api["Snapshot"]>): Api["Snapshot"][] {
  let origin = snapshots.get(vm.snapshot ?? "");
  while (origin && origin.vm === vm.id) origin = snapshots.get(origin.parent ?? "");

  const own = [...snapshots.values()].filter((one) => one === origin || (one.vm === vm.id && snapshotName(one)));
  return own.filter(({ state }) => state === "SNAPSHOT_STATE_READY").reverse();
}

/** Names of different owners can be equal. */
const prefix = (owner: string | undefined, user: string | undefined): string => (owner === user ? "" : `${owner}/`);

function ofVm(id: string, vm: Api["Vm"], user?: string): Branch {
  const state = word(vm.state);
  const facts = [id, `${vm.owner}/${vm.name}`, vm.node, state, vm.sandbox?.template];
  const text = [...facts, ...pairs(vm.labels), ...pairs(vm.sandbox?.metadata)].join(" ").toLowerCase();
  return {
    kind: "vm",
    id,
    name: prefix(vm.owner, user) + vm.name,
    state,
    detail: `${state} · ${vm.node}`,
    took: vm.forkMs ? duration(vm.forkMs) : "",
    text,
    children: [],
  };
}

function ofSnapshot(id: string, snapshot: Api["Snapshot"], user?: string): Branch {
  const [name, state] = [`@${prefix(snapshot.owner, user)}${snapshotName(snapshot)}`, word(snapshot.state)];
  const detail = `snapshot · ${state === "ready" ? size(snapshot.addedBytes) : state}`;
  return {
    kind: "snapshot",
    id,
    name,
    state,
    detail,
    text: [id, name, snapshot.owner, detail].join(" ").toLowerCase(),
    children: [],
  };
}

/** Each branch hangs on its nearest ancestor that is shown and older. Resets could otherwise make a cycle. */
export function forest(vms: Map<string, Api["Vm"]>, snapshots: Map<string, Api["Snapshot"]>, user?: string): Branch[] {
  const roots: Branch[] = [];
  const placed = new Map<string | undefined, Branch>();
  const nearest = (id = ""): Branch | undefined => {
    const snapshot = snapshots.get(id);
    return snapshot && (placed.get(id) ?? placed.get(snapshot.vm) ?? nearest(snapshot.parent));
  };
  const all: Branch[] = [
    ...[...vms].map(([id, vm]) => {
      const branch = described.get(vm) ?? ofVm(id, vm, user);
      described.set(vm, branch);
      return { ...branch, children: [] };
    }),
    // The steps of builds are a cache.
    ...[...snapshots]
      .filter(([, one]) => snapshotName(one)?.startsWith("fpbuild-") === false)
      .map(([id, one]) => ofSnapshot(id, one, user)),
  ];
  // Ids are ULIDs, so their order is that of creation.
  for (const branch of all.sort((one, other) => (one.id < other.id ? -1 : 1))) {
    const vm = vms.get(branch.id);
    const parent = vm ? (nearest(vm.snapshot) ?? placed.get(vm.parent)) : nearest(branch.id);
    (parent?.children ?? roots).push(branch);
    placed.set(branch.id, branch);
  }
  return roots;
}

/** E2B's id of a sandbox is the VM's id and 16 secret digits. Other words stay as they are. */
const vmOfSandbox = (word: string): string => word.replace(/^([0-7][0-9a-z]{25})[0-9a-f]{16}$/, "$1");

/** Keeps the branches that have all words of `query`, and their ancestors. */
export function search(branches: Branch[], query: string): Branch[] {
  const words = query.toLowerCase().split(" ").filter(Boolean).map(vmOfSandbox);
  const keep = (branch: Branch): Branch[] => {
    const children = branch.children.flatMap(keep);
    return children.length > 0 || words.every((one) => branch.text.includes(one)) ? [{ ...branch, children }] : [];
  };
  return words.length > 0 ? branches.flatMap(keep) : branches;
}
