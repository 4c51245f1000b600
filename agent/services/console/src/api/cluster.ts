// The page's copy of the cluster. Events mark what is outdated, and one loop reads it again, so answers never overtake
// each other.

import { batch, signal } from "@preact/signals";
import { type Api, call, connect, list } from "./client";
import { session } from "./session";

export const vms = signal(new Map<string, Api["Vm"]>());
export const snapshots = signal(new Map<string, Api["Snapshot"]>());
export const hosts = signal<Api["Node"][]>([]);
export const isLoaded = signal(false);
/** Why the copy is outdated. */
export const lost = signal<Error>();

/** The setting that marks the forks of a diff, a bisection or a dry run. The copy leaves them out. */
export const TEMPORARY = "forkypig.temporary";

const TICK_MS = 100;
/** While events keep coming, longer pauses leave the page time for its user. */
const BUSY_TICK_MS = 400;
/** There are no events for hosts that go offline. */
const HOSTS_MS = 2000;
/** Nor for objects that another owner stops sharing. */
const EVERYTHING_MS = 60_000;
const TIMEOUT_MS = 10_000;

export const sleep = (ms: number): Promise<void> => new Promise((resolve) => setTimeout(resolve, ms));

const entries = <T extends { id?: string }>(all: T[]): [string, T][] => all.map((one) => [one.id ?? "", one]);

/** Keeps the copy current until `stop`, and then empties it. */
export async function follow(stop: AbortSignal): Promise<void> {
  stop.onabort = () =>
    batch(() => {
      vms.value = new Map();
      snapshots.value = new Map();
      session.value = {};
      isLoaded.value = false;
    });
  while (!stop.aborted) {
    await followConnection(stop).catch((error: Error) => {
      if (!stop.aborted) lost.value = error;
    });
    await sleep(1000);
  }
}

async function followConnection(stop: AbortSignal): Promise<void> {
  session.value = await limited(stop, (signal) => call("SessionService/GetSession", {}, { signal }));
  const outdated = new Outdated();
  let hasBegun = false;
  let failure: Error | undefined;
  const events = connect("EventService/ReadEvents", { follow: true, kinds: ["vm", "snapshot", "node"] }, (part) => {
    hasBegun = true;
    for (const event of part.events ?? []) outdated.note(event);
  });
  events.ended
    .then(
      () => new Error("the gateway has closed the connection"),
      (error: Error) => error,
    )
    .then((error) => {
      failure = error;
    });
  try {
    while (!stop.aborted) {
      if (failure) throw failure;
      // A list from before the stream's start could miss a change.
      if (hasBegun) await limited(stop, (signal) => outdated.read(signal));
      await sleep(outdated.isPending() ? BUSY_TICK_MS : TICK_MS);
    }
  } finally {
    events.close();
  }
}

/** Aborts `work` at `stop`, or after a time limit. */
async function limited<T>(stop: AbortSignal, work: (signal: AbortSignal) => Promise<T>): Promise<T> {
  const controller = new AbortController();
  const abort = (): void => controller.abort();
  const timer = setTimeout(abort, TIMEOUT_MS);
  stop.addEventListener("abort", abort);
  try {
    return await work(controller.signal);
  } finally {
    clearTimeout(timer);
    stop.removeEventListener("abort", abort);
  }
}

class Outdated {
  private vmIds = new Set<string>();
  private hasSnapshots = false;
  private hostsDue = 0;
  private everythingDue = 0;

  note({ kind = "", id = "" }: Api["Event"]): void {
    if (kind.startsWith("vm.")) this.vmIds.add(id);
    else if (kind.startsWith("snapshot.")) this.hasSnapshots = true;
    else this.hostsDue = 0;
  }

  isPending(): boolean {
    return this.vmIds.size > 0;
  }

  async read(signal: AbortSignal): Promise<void> {
    if (performance.now() > this.hostsDue) await this.readHosts(signal);
    const isEverything = performance.now() > this.everythingDue;
    if (isEverything) this.everythingDue = performance.now() + EVERYTHING_MS;
    const ids = isEverything ? [] : [...this.vmIds];
    const reading = Promise.all([
      (isEverything || ids.length > 0) && list("VmService/ListVms", { ids }, (part) => part.vms, signal),
      (isEverything || this.hasSnapshots) &&
        list("SnapshotService/ListSnapshots", {}, (part) => part.snapshots, signal),
    ]);
    this.vmIds.clear();
    this.hasSnapshots = false;
    const [newVms, newSnapshots] = await reading;
    batch(() => {
      if (newVms) {
        const kept = new Map(isEverything ? [] : vms.value);
        for (const id of ids) kept.delete(id);
        vms.value = new Map([...kept, ...entries(newVms.filter((vm) => !vm.settings?.[TEMPORARY]))]);
      }
      if (newSnapshots) snapshots.value = new Map(entries(newSnapshots));
      // A checkpoint has no events, and is listed only once a VM comes from it.
      else if (newVms) this.hasSnapshots ||= newVms.some((vm) => vm.snapshot && !snapshots.value.has(vm.snapshot));
      isLoaded.value = true;
      lost.value = undefined;
    });
  }

  private async readHosts(signal: AbortSignal): Promise<void> {
    this.hostsDue = performance.now() + HOSTS_MS;
    const { nodes = [] } = await call("NodeService/ListNodes", {}, { signal });
    if (nodes.some((node, at) => node.state !== hosts.value[at]?.state)) this.everythingDue = 0;
    hosts.value = nodes;
  }
}
