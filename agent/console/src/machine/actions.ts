// What can be done with a VM or a snapshot.

import { ArrowRightLeft, Camera, GitFork, Moon, Play, Redo2, RotateCcw, Scaling, Trash2, Undo2 } from "lucide-preact";
import { type Api, call } from "../api/client";
import { hosts, snapshots, vms } from "../api/cluster";
import { isOperator, mayChange, nameOf } from "../api/session";
import { word } from "../format";
import { href, route } from "../route";
import { type Action, action, bytes, type Field, option, sizeOption } from "../ui/action";
import {
  type Maxima,
  RATE_FIELDS,
  rateOptions,
  ratesRequest,
  sizeFields,
  sizeOptions,
  sizeRequest,
  VOLUME_FIELD,
  volumesRequest,
} from "./resources";

type Vm = Api["Vm"];

export function vmActions(vm: Vm): (Action | false)[] {
  const state = word(vm.state);
  const hasProcess = ["running", "paused"].includes(state);
  const own = [...snapshots.value.values()].filter((one) => one.id === vm.snapshot || (one.name && one.vm === vm.id));
  const using = [hasProcess && fork(nameOf(vm), `${vm.id}`, vm), hasProcess && capture(vm)];
  const changing = [
    ["paused", "suspended"].includes(state) && power(vm, "Resume"),
    ["stopped", "failed"].includes(state) && power(vm, "Start"),
    own.length > 0 && reset(vm, own),
    resize(vm),
    hasProcess && suspend(vm),
    hosts.value.length > 1 && move(vm),
    remove(
      nameOf(vm),
      "Its memory and disk are lost. Its forks and named snapshots stay.",
      ["vm", "rm", "--force"],
      () => call("VmService/DeleteVm", { vm: vm.id, force: true }),
    ),
  ];
  return [...(isOperator() ? using : []), ...(mayChange(vm) ? changing : [])];
}

export function snapshotActions(snapshot: Api["Snapshot"]): (Action | false)[] {
  const vm = vms.value.get(snapshot.vm ?? "");
  return [
    isOperator() && fork(`@${nameOf(snapshot)}`, `@${snapshot.id}`, snapshot),
    vm !== undefined && mayChange(vm) && reset(vm, [snapshot]),
    mayChange(snapshot) &&
      remove(nameOf(snapshot), "Nobody can fork it any more. Its forks stay.", ["snapshot", "rm"], () =>
        call("SnapshotService/DeleteSnapshot", { snapshot: snapshot.id }),
      ),
  ];
}

export const stepActions = ({ snapshot, reference }: Api["HistoryStep"], vm?: Vm): (Action | false)[] => [
  fork(reference ?? `@${snapshot}`, `@${snapshot}`, vm ?? {}),
  vm !== undefined && mayChange(vm) && undo(vm, `@${snapshot}`, reference ?? `@${snapshot}`),
];

export const timelineActions = (vm: Vm, { checkpoints, undone }: Api["History"]): (Action | false)[] =>
  mayChange(vm) ? [!!undone && redo(vm), setCheckpoints(vm, !checkpoints)] : [];

export function hostField(except?: string): Field {
  const usable = hosts.value.filter(
    ({ name, state, schedulable }) => name !== except && schedulable && state === "NODE_STATE_ONLINE",
  );
  return { label: "Host", optional: true, choices: ["", ...usable.map(({ name = "" }) => name)] };
}

const fork = (object: string, source: string, maxima: Maxima): Action =>
  action({
    verb: "Fork",
    object,
    icon: GitFork,
    style: "primary",
    effect: "Each fork is a running copy with the same memory and disk. Volumes are shared, not copied.",
    fields: {
      count: { label: "Number of forks", value: "1", min: 1 },
      name: { label: "Name", optional: true },
      node: hostField(),
      ...(maxima.maxCpus ? sizeFields(maxima) : {}),
      volume: VOLUME_FIELD,
    },
    command: ({ count, name, node, volume, ...size }) => [
      "fork",
      object,
      "-n",
      count,
      ...option("--name", name),
      ...option("--node", node),
      ...sizeOptions(size),
      ...option("--volume", volume),
    ],
    async run({ count, name, node, volume, ...size }) {
      const { children = [] } = await call("VmService/Fork", {
        source,
        count: Number(count),
        name,
        node,
        ...sizeRequest(size),
        volumes: volumesRequest(volume),
      });
      const failed = children.filter(({ error }) => error);
      if (failed[0]) throw new Error(`${failed.length} of ${children.length} forks failed: ${failed[0].error}`);
    },
  });

const capture = (vm: Vm): Action =>
  action({
    verb: "Snapshot",
    object: nameOf(vm),
    icon: Camera,
    effect: "Saves memory and disk, to fork or return to later. The VM continues.",
    fields: { name: { label: "Name" }, message: { label: "Message", optional: true } },
    command: ({ name, message }) => ["snapshot", "create", nameOf(vm), name, ...option("-m", message)],
    run: (values) => call("SnapshotService/CreateSnapshot", { vm: vm.id, ...values }),
  });

const reset = (vm: Vm, targets: Api["Snapshot"][]): Action =>
  action({
    verb: "Reset",
    object: nameOf(vm),
    icon: RotateCcw,
    effect: "The VM continues from the snapshot. All later changes are lost, except those in volumes.",
    fields: { snapshot: { label: "Snapshot", choices: targets.map((one) => `@${nameOf(one)}`).reverse() } },
    command: ({ snapshot }) => ["vm", "reset", nameOf(vm), "--to", snapshot],
    run: ({ snapshot }) => call("VmService/ResetVm", { vm: vm.id, snapshot }),
  });

function undo(vm: Vm, snapshot: string, object: string): Action {
  const discard = ["stopped", "failed"].includes(word(vm.state));
  const present = discard ? "The VM does not run, so its present state is lost." : "Redo returns to the present state.";
  return {
    verb: "Undo",
    object: `to ${object}`,
    icon: Undo2,
    effect: `Files, processes and memory go back. Volumes and effects outside the VM do not. ${present}`,
    command: () => ["undo", nameOf(vm), object, ...(discard ? ["--discard"] : [])],
    run: () => call("HistoryService/Undo", { vm: vm.id, snapshot, discard }),
  };
}

const redo = (vm: Vm): Action => ({
  verb: "Redo",
  object: nameOf(vm),
  icon: Redo2,
  effect: "The VM returns to the state that its last undo has left.",
  command: () => ["undo", nameOf(vm), "--redo"],
  run: () => call("HistoryService/Undo", { vm: vm.id, redo: true }),
});

const setCheckpoints = (vm: Vm, enabled: boolean): Action => ({
  verb: enabled ? "Turn on" : "Turn off",
  object: `checkpoints of ${nameOf(vm)}`,
  effect: enabled ? "The VM gets a snapshot after each command, upload and input." : "Existing checkpoints stay.",
  command: () => ["checkpoints", enabled ? "on" : "off", nameOf(vm)],
  run: () => call("HistoryService/SetCheckpoints", { source: vm.id, checkpoints: { enabled } }),
});

const resize = (vm: Vm): Action =>
  action({
    verb: "Resize",
    object: nameOf(vm),
    icon: Scaling,
    effect: "Values that you leave empty stay as they are. A disk never shrinks. 0 removes a rate limit.",
    fields: {
      ...(vm.maxCpus || vm.state === "VM_STATE_STOPPED" ? sizeFields(vm) : {}),
      disk: { label: "Disk size in GiB", min: 1, optional: true },
      ...RATE_FIELDS,
    },
    command: (values) => [
      "vm",
      "resize",
      nameOf(vm),
      ...sizeOptions(values),
      ...sizeOption("--disk", values.disk, "G"),
      ...rateOptions(values),
    ],
    async run(values) {
      const { fileSystemProblem } = await call("VmService/ResizeVm", {
        vm: vm.id,
        ...sizeRequest(values),
        diskBytes: bytes(values.disk, "G"),
        rates: ratesRequest(values),
      });
      if (fileSystemProblem) throw new Error(`the disk has grown, but not its root file system: ${fileSystemProblem}`);
    },
  });

const suspend = (vm: Vm): Action => ({
  verb: "Suspend",
  object: nameOf(vm),
  icon: Moon,
  effect: "Writes the VM's memory to disk and ends its process.",
  command: () => ["vm", "suspend", nameOf(vm)],
  run: () => call("VmService/SuspendVm", { vm: vm.id }),
});

const power = (vm: Vm, verb: "Start" | "Resume"): Action => ({
  verb,
  object: nameOf(vm),
  icon: Play,
  effect: verb === "Start" ? "The VM boots from its disk." : "The VM continues where it was.",
  command: () => ["vm", verb.toLowerCase(), nameOf(vm)],
  run: () =>
    call("VmService/SetVmPower", {
      vm: vm.id,
      action: verb === "Start" ? "POWER_ACTION_START" : "POWER_ACTION_RESUME",
    }),
});

const move = (vm: Vm): Action =>
  action({
    verb: "Move",
    object: nameOf(vm),
    icon: ArrowRightLeft,
    effect: "The VM continues on another host. Its open connections break.",
    fields: { node: hostField(vm.node) },
    command: ({ node }) => ["vm", "move", nameOf(vm), ...option("--node", node)],
    run: ({ node }) => call("VmService/MoveVm", { vm: vm.id, node }),
  });

const remove = (object: string, effect: string, words: string[], run: () => Promise<unknown>): Action => ({
  verb: "Delete",
  object,
  effect,
  icon: Trash2,
  style: "danger",
  command: () => [...words, object],
  async run() {
    await run();
    // Closes the object's panel. The wall stays.
    if (route.value.page !== "wall") location.assign(href("#/"));
  },
});
