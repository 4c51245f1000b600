// What can be done with a VM or a snapshot.

import * as icons from "lucide-preact";
import { type Api, ApiError, call } from "../api/client";
import { hosts, snapshots, vms } from "../api/cluster";
import { isOperator, mayChange, nameOf } from "../api/session";
import { count, time, word } from "../format";
import { href, route } from "../route";
import { ownSnapshots, snapshotName } from "../tree/forest";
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
type Step = Api["HistoryStep"];

export function vmActions(vm: Vm): (Action | false)[] {
  const state = word(vm.state);
  const hasProcess = ["running", "paused"].includes(state);
  const hasEnded = ["stopped", "failed"].includes(state);
  const isKnown = state !== "unknown";
  const targets = ownSnapshots(vm, snapshots.value);
  const using = [hasProcess && fork(nameOf(vm), `${vm.id}`, vm), hasProcess && capture(vm)];
  const changing = [
    // Another host can resume the suspended VM of one that is offline.
    (state === "paused" || word(vm.power) === "suspended") && power(vm, "Resume"),
    hasEnded && power(vm, "Start"),
    state === "running" && power(vm, "Pause"),
    hasProcess && suspend(vm),
    isKnown && !hasEnded && power(vm, "Stop"),
    isKnown && !hasEnded && power(vm, "Force stop"),
    hasProcess && power(vm, "Restart"),
    isKnown && targets.length > 0 && reset(vm, targets),
    isKnown && resize(vm),
    isKnown && hosts.value.length > 1 && move(vm),
    remove(vm, "Its memory and disk are lost. Its forks and named snapshots stay.", ["vm", "rm", "--force"], () =>
      call("VmService/DeleteVm", { vm: vm.id, force: true }),
    ),
  ];
  return [...(isOperator() ? using : []), ...(mayChange(vm) ? changing : [])];
}

export function snapshotActions(snapshot: Api["Snapshot"]): (Action | false)[] {
  const vm = vms.value.get(snapshot.vm ?? "");
  return [
    isOperator() && fork(`@${nameOf(snapshot)}`, `@${snapshot.id}`, snapshot),
    vm !== undefined && mayChange(vm) && reset(vm, [snapshot]),
    mayChange(snapshot) && removeSnapshot(snapshot),
  ];
}

export function stepActions(step: Step, steps: Step[], vm?: Vm): (Action | false)[] {
  const reference = step.reference ?? `@${step.snapshot}`;
  const forking = fork(reference, `@${step.snapshot}`, vm ?? {});
  if (!vm || !mayChange(vm)) return [forking];

  // Without a checkpoint right before the step, an undo would also take back earlier ones.
  const before = steps[steps.indexOf(step) + 1];
  const canUndo = !!step.command && !!before?.snapshot && !!before.reference;
  return [
    forking,
    canUndo && { ...goBack(vm, before, steps), verb: "Undo", object: reference, icon: icons.Undo2 },
    goBack(vm, step, steps),
  ];
}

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
    icon: icons.GitFork,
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
    async run({ count, name, node, volume, ...size }, { requestId }) {
      const { children = [] } = await call("VmService/Fork", {
        source,
        requestId,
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
    icon: icons.Camera,
    effect: "Saves memory and disk, to fork or return to later. The VM continues.",
    fields: { name: { label: "Name" }, message: { label: "Message", optional: true } },
    command: ({ name, message }) => ["snapshot", "create", nameOf(vm), name, ...option("-m", message)],
    run: (values, { requestId }) => call("SnapshotService/CreateSnapshot", { vm: vm.id, requestId, ...values }),
  });

/** The first of `targets` is preselected. */
function reset(vm: Vm, targets: Api["Snapshot"][]): Action {
  const titles = Object.fromEntries(targets.map((one) => [`@${nameOf(one)}`, snapshotTitle(one)]));
  return action({
    verb: "Reset",
    object: nameOf(vm),
    icon: icons.RotateCcw,
    effect: "The VM continues from the snapshot. All later changes are lost, except those in volumes.",
    fields: { snapshot: { label: "Snapshot", choices: Object.keys(titles), titles } },
    command: ({ snapshot }) => ["vm", "reset", nameOf(vm), "--to", snapshot],
    run: ({ snapshot }, { requestId }) => call("VmService/ResetVm", { vm: vm.id, snapshot, requestId }),
  });
}

function snapshotTitle(snapshot: Api["Snapshot"]): string {
  const name = snapshotName(snapshot);
  return `${name ? `@${name}` : `State of ${snapshot.vmName ?? "its origin"}`}, ${time(snapshot.createdAt)}`;
}

/** Goes to the state after `target`, which is one of `steps`. */
function goBack(vm: Vm, target: Step, steps: Step[]): Action {
  const snapshot = `@${target.snapshot}`;
  const reference = target.reference ?? snapshot;
  const discard = ["stopped", "failed"].includes(word(vm.state));
  const present = discard ? "The VM does not run, so its present state is lost." : "Redo returns to the present state.";

  const undone = steps.slice(0, steps.indexOf(target)).flatMap(({ command }) => (command ? `“${command}”` : []));
  const named = undone.length > 5 ? [undone.at(-1), "…", undone[0]] : undone.toReversed();
  const taken = undone.length > 0 ? `Takes back ${count(undone.length, "step")}: ${named.join(", ")}. ` : "";
  return {
    verb: "Return",
    object: `to ${reference}`,
    icon: icons.History,
    effect: `${taken}Files, processes and memory go back. Volumes and effects outside the VM do not. ${present}`,
    command: () => ["undo", nameOf(vm), reference, ...(discard ? ["--discard"] : [])],
    async run(_, { requestId }) {
      const { steps: now = [] } = await call("HistoryService/GetHistory", { source: vm.id });
      const isListed = ({ command, createdAt }: Step) =>
        !command || steps.some((one) => one.command === command && one.createdAt === createdAt);
      if (!now.slice(0, now.findIndex((one) => one.snapshot === target.snapshot) + 1).every(isListed)) {
        throw new Error(
          "The VM has run further steps, which would be taken back too. Close this dialog, and look again.",
        );
      }
      return call("HistoryService/Undo", { vm: vm.id, snapshot, discard, requestId });
    },
  };
}

const redo = (vm: Vm): Action => ({
  verb: "Redo",
  object: nameOf(vm),
  icon: icons.Redo2,
  effect:
    "The VM returns to the state that its last undo has left. If it has run steps since, another Redo returns to them.",
  command: () => ["undo", nameOf(vm), "--redo"],
  run: (_, { requestId }) => call("HistoryService/Undo", { vm: vm.id, redo: true, requestId }),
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
    icon: icons.Scaling,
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
  icon: icons.Moon,
  effect: "Writes the VM's memory to disk and ends its process.",
  command: () => ["vm", "suspend", nameOf(vm)],
  run: (_, { requestId }) => call("VmService/SuspendVm", { vm: vm.id, requestId }),
});

const POWER = {
  Start: ["POWER_ACTION_START", "start", icons.Play, "The VM boots from its disk."],
  Resume: ["POWER_ACTION_RESUME", "resume", icons.Play, "The VM continues where it was."],
  Pause: ["POWER_ACTION_PAUSE", "pause", icons.Pause, "The VM stands still, and keeps its memory."],
  Restart: ["POWER_ACTION_RESTART", "restart", icons.RotateCw, "The guest shuts down, and boots from its disk."],
  Stop: ["POWER_ACTION_STOP", "stop", icons.Square, "The guest shuts down. Its disk is kept."],
  "Force stop": ["POWER_ACTION_FORCE_STOP", "stop --force", icons.Unplug, "The VM ends at once. Unsaved data is lost."],
} as const;

function power(vm: Vm, verb: keyof typeof POWER): Action {
  const [action, words, icon, effect] = POWER[verb];
  const run: Action["run"] = (_, { requestId }) => call("VmService/SetVmPower", { vm: vm.id, action, requestId });
  return { verb, object: nameOf(vm), icon, effect, command: () => ["vm", ...words.split(" "), nameOf(vm)], run };
}

const move = (vm: Vm): Action =>
  action({
    verb: "Move",
    object: nameOf(vm),
    icon: icons.ArrowRightLeft,
    effect: "The VM continues on another host. Its open connections break.",
    fields: { node: hostField(vm.node) },
    command: ({ node }) => ["vm", "move", nameOf(vm), ...option("--node", node)],
    run: ({ node }, { requestId }) => call("VmService/MoveVm", { vm: vm.id, node, requestId }),
  });

/** The API refuses to delete a snapshot that has forks. One that expires loses its names, and leaves its data to them. */
function removeSnapshot(snapshot: Api["Snapshot"]): Action {
  const isUsed = [...vms.value.values()].some((vm) => vm.snapshot === snapshot.id) || !!snapshot.dependents;
  const words = isUsed ? ["keep", "--ttl", "1s", "snapshot"] : ["snapshot", "rm"];
  const effect = "Nobody can fork it any more. Its forks stay, and its space is freed with the last of them.";
  return remove(snapshot, effect, words, () =>
    call("SnapshotService/DeleteSnapshot", { snapshot: snapshot.id }).catch((error) => {
      if (!(error instanceof ApiError && error.reason === "IN_USE")) throw error;
      return call("LeaseService/SetKeep", { snapshot: snapshot.id, keep: { ttlMs: "1000" } });
    }),
  );
}

const remove = (object: Vm | Api["Snapshot"], effect: string, words: string[], run: Action["run"]): Action => ({
  verb: "Delete",
  object: nameOf(object),
  effect,
  icon: icons.Trash2,
  style: "danger",
  command: () => [...words, nameOf(object)],
  async run(values, attempt) {
    await run(values, attempt);
    // Closes the object's panel. The wall stays.
    if (route.value.page !== "wall" && route.value.id === object.id) location.assign(href("#/"));
  },
});
