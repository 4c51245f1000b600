/** VMs and snapshots. */

import type { Api, CallOptions } from "./api.js";
import { type ApplyOptions, apply } from "./apply.js";
import { ForkyPigError, type Result } from "./errors.js";
import { type ForwardedPort, type ForwardOptions, forward } from "./forward.js";
import { Reason } from "./gen/forkypig/v1/errors_pb.js";
import { GatewayService } from "./gen/forkypig/v1/gateway_pb.js";
import {
  type ApplyResponse,
  type BisectResponse,
  type Difference,
  type History,
  HistoryService,
  type UndoResponse,
} from "./gen/forkypig/v1/history_pb.js";
import { SnapshotService } from "./gen/forkypig/v1/snapshot_pb.js";
import { type ForkResponse, type Vm as VmInfo, VmService, WaitFor } from "./gen/forkypig/v1/vm_pb.js";
import { REPLACE_FILE } from "./gen/replace-file.js";
import type { Lease } from "./lease.js";
import { type MapOptions, map } from "./map.js";
import {
  bytes,
  type Command,
  type Egress,
  egressPolicy,
  type Input,
  idOf,
  keep,
  mebibytes,
  milliseconds,
  type Named,
  variables,
  whole,
  words,
} from "./messages.js";
import { type RunEvent, type RunOptions, run, stream } from "./run.js";

/** The deadline of a fork or a boot. After the default one, the VMs would still start, and nobody would delete them. */
export const START_DEADLINE_MS = 3_600_000;
/** This variable describes a command in its VM's history. If it is empty, the command is not a step. */
const STEP = "FORKYPIG_STEP";

export interface ForkOptions extends CallOptions {
  /** The name of one fork. Several get it with a number. */
  name?: string;
  node?: string;
  /** Whether to use all nodes. */
  spread?: boolean;
  /** The cluster deletes the forks after this time, even if this program has crashed. */
  ttlMs?: number;
  /** In place of `ttlMs`, deletes the forks when the lease ends. */
  lease?: Lease;
  labels?: Record<string, string>;
  /** How long to wait if the cluster is full. */
  queueMs?: number;
  /** `fpguest get KEY` in a fork prints a setting or a secret. */
  settings?: Record<string, string>;
  secrets?: Record<string, string | Uint8Array>;
  egress?: Egress;
  /** Within the maxima of the source. */
  cpus?: number;
  memoryMib?: number;
  /** Replaces the setting that the forks inherit. */
  checkpoints?: boolean;
}

export interface BisectOptions extends CallOptions, Pick<RunOptions, "env" | "user" | "timeoutMs"> {
  /** A snapshot in which the command succeeds. By default, the oldest one. */
  good?: Named;
  /** The number of tests at once. */
  jobs?: number;
  /** Whether the tests keep the VM's access to the network. */
  network?: boolean;
  writableVolumes?: boolean;
}

/** Several VMs, which `await using` deletes. */
export type Forks = Vm[] & AsyncDisposable;

/** A VM or a snapshot. `await using` deletes it at the end of the block, unless it was only looked up. */
export abstract class Source implements AsyncDisposable {
  readonly #api: Api;
  readonly #origin: "created" | "found";

  /** @internal */
  constructor(
    api: Api,
    readonly id: string,
    readonly name: string,
    origin: "created" | "found",
  ) {
    this.#api = api;
    this.#origin = origin;
  }

  /** @internal */
  protected get api(): Api {
    return this.#api;
  }

  /** How requests name this object where both kinds are possible. */
  protected abstract get reference(): string;

  abstract delete(options?: CallOptions): Promise<void>;

  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#origin === "found") return;
    await this.delete().catch((error) => {
      if (!(error instanceof ForkyPigError && error.reason === "NOT_FOUND")) throw error;
    });
  }

  /** Makes a running copy. */
  fork(options?: ForkOptions): Promise<Vm>;
  /** Makes running copies: all or none. */
  fork(count: number, options?: ForkOptions): Promise<Forks>;
  async fork(countOrOptions?: number | ForkOptions, options: ForkOptions = {}): Promise<Vm | Forks> {
    if (typeof countOrOptions === "number") return this.#fork(countOrOptions, options);
    return (await this.#fork(1, countOrOptions ?? options))[0] as Vm;
  }

  async #fork(count: number, options: ForkOptions): Promise<Forks> {
    const { name, node, spread, labels, lease, settings, secrets = {}, checkpoints, signal } = options;
    if (lease && options.ttlMs !== undefined) throw new TypeError("lease and ttlMs exclude each other");
    const request = {
      source: this.reference,
      count: whole("count", count, 1),
      name,
      node,
      spread,
      labels,
      queueMs: milliseconds("queueMs", options.queueMs),
      settings,
      secrets: Object.fromEntries(Object.entries(secrets).map(([key, value]) => [key, bytes(value)])),
      keep: lease ? { howLong: { case: "lease" as const, value: lease.id } } : keep(options.ttlMs),
      egress: egressPolicy(options.egress),
      cpus: whole("cpus", options.cpus),
      memoryBytes: mebibytes("memoryMib", options.memoryMib),
      checkpoints: checkpoints === undefined ? undefined : { enabled: checkpoints },
    };

    const fork = async () => {
      const forked = await this.api.call(VmService.method.fork, request, { deadlineMs: START_DEADLINE_MS });
      const { children } = forked;
      const forks = disposable(children.map((child) => new Vm(this.api, child.id, child.name, "created")));
      const failed = children.find((child) => child.error);
      if (!failed) {
        for (const problem of forkWarnings(forked)) process.emitWarning(problem, "ForkyPigWarning");
        return forks;
      }

      await forks[Symbol.asyncDispose]();
      const reason = failed.errorReason ? Reason[failed.errorReason] : undefined;
      throw new ForkyPigError(`a fork failed, so all were deleted: ${failed.error}`, reason);
    };
    return this.api.creating(signal, fork, (forks) => forks[Symbol.asyncDispose]());
  }

  /**
   * Runs a command once for each standard input, each time in a new fork. Results are in the order of the inputs. A
   * failed program throws nothing: look at each `exitCode`.
   */
  map(command: Command, inputs: Iterable<string | Uint8Array>, options: MapOptions = {}): Promise<Result[]> {
    return map(this.api, this.reference, command, inputs, options);
  }

  /**
   * Takes a snapshot after each step of this VM, or of each later fork of this snapshot. Beyond `keep` or `maxSizeMib`,
   * old checkpoints are thinned out. A limit that you leave out keeps its value, at first 256 and 4096.
   */
  async setCheckpoints(
    enabled = true,
    options: CallOptions & { keep?: number; maxSizeMib?: number } = {},
  ): Promise<void> {
    const checkpoints = {
      enabled,
      keep: whole("keep", options.keep),
      maxBytes: mebibytes("maxSizeMib", options.maxSizeMib),
    };
    await this.api.call(HistoryService.method.setCheckpoints, { source: this.reference, checkpoints }, options);
  }

  /** Returns the snapshot of `back` steps ago, which the command line calls VM~N. */
  async step(back = 0, options: CallOptions = {}): Promise<Snapshot> {
    const request = { snapshot: `${this.id}~${whole("back", back)}` };
    const { id, name } = await this.api.call(SnapshotService.method.getSnapshot, request, options);
    return new Snapshot(this.api, id, name, "found");
  }

  /** Returns the steps and snapshots that led here, newest first. */
  log(options: CallOptions = {}): Promise<History> {
    return this.api.call(HistoryService.method.getHistory, { source: this.reference }, options);
  }

  /** Finds the step since which a command fails, in temporary forks. Exit codes are those of `git bisect run`. */
  async bisect(command: Command, options: BisectOptions = {}): Promise<BisectResponse> {
    const { user, network, writableVolumes } = options;
    const request = {
      source: this.reference,
      good: idOf(options.good ?? ""),
      argv: words(command),
      env: variables(options.env),
      timeoutMs: milliseconds("timeoutMs", options.timeoutMs),
      jobs: whole("jobs", options.jobs),
      user,
      network,
      writableVolumes,
    };
    const last = (await this.api.list(HistoryService.method.bisect, request, options)).at(-1);
    if (!last) throw new ForkyPigError("the agent has ended the search without a result", "UNAVAILABLE");
    return last;
  }

  /**
   * Compares files, programs and ports with another VM or snapshot, by default with this one's origin. If both have the
   * name in `before`, it means the VM, and `@name` the snapshot.
   */
  async diff(options: CallOptions & { before?: Named; path?: string; patch?: boolean } = {}): Promise<Difference[]> {
    const request = {
      before: idOf(options.before ?? ""),
      after: this.reference,
      path: options.path,
      patch: options.patch,
    };
    const parts = await this.api.list(HistoryService.method.diff, request, options);
    return parts.flatMap((part) => part.differences);
  }

  /**
   * Merges what has changed at `path` into `target`, which is a path in `options.vm`, or else a local directory. That
   * needs the program `fpagent`. Throws a `ConflictError` if conflicts remain.
   */
  apply(path: string, target: string, options: ApplyOptions = {}): Promise<ApplyResponse> {
    return apply(this.api, this.reference, path, target, options);
  }
}

/** Describes what `fpagent fork` reports about forks that run. */
function* forkWarnings({ children, warnings }: ForkResponse): Generator<string> {
  yield* warnings;
  for (const step of new Set(children.flatMap((child) => child.failedSteps))) {
    const names = children.filter((child) => child.failedSteps.includes(step)).map((child) => child.name);
    yield `a step has failed in ${names.slice(0, 10).join(", ")}${names.length > 10 ? " and more" : ""}: ${step}`;
  }
  // The two times are equal only if no guest agent was asked.
  if (children.some((child) => child.failedSteps.length === 0 && child.readyMs === child.runningMs)) {
    yield "no guest agent has answered, so forks may keep their parent's name, keys and random numbers";
  }
}

/** A VM's memory, processes and disk at one moment. */
export class Snapshot extends Source {
  protected get reference(): string {
    return `@${this.id}`;
  }

  /** Names the snapshot. A checkpoint with a name outlives its VM. */
  async tag(name: string, options: CallOptions = {}): Promise<void> {
    await this.api.call(SnapshotService.method.tagSnapshot, { snapshot: this.id, name }, options);
  }

  /** Deletes the snapshot. Fails while it has forks. */
  async delete(options: CallOptions = {}): Promise<void> {
    await this.api.call(SnapshotService.method.deleteSnapshot, { snapshot: this.id }, options);
  }
}

/** A virtual machine. */
export class Vm extends Source {
  protected get reference(): string {
    return this.id;
  }

  /** Returns the VM's current state and settings. */
  info(options: CallOptions = {}): Promise<VmInfo> {
    return this.api.call(VmService.method.getVm, { vm: this.id }, options);
  }

  /** Runs a command, and keeps all of its output in memory. The call is never repeated. */
  run(command: Command, options: RunOptions = {}): Promise<Result> {
    return run(this.api, this.id, command, options);
  }

  /** Runs a command, and yields its output as it comes. It starts with the loop, and leaving the loop ends it. */
  stream(command: Command, options: RunOptions = {}): AsyncGenerator<RunEvent> {
    return stream(this.api, this.id, command, options);
  }

  /** Returns the content of a file. */
  async read(path: string, { signal }: CallOptions = {}): Promise<Buffer> {
    return (await this.run(reading(path), { env: { [STEP]: "" }, signal })).stdout;
  }

  /** Like {@link read}, for a file of any size. */
  async *readStream(path: string, { signal }: CallOptions = {}): AsyncGenerator<Buffer> {
    for await (const event of this.stream(reading(path), { env: { [STEP]: "" }, signal })) {
      if (event.type === "stdout") yield event.data;
    }
  }

  /** Creates or overwrites a file, which keeps its owner, mode and links. A failed write leaves the old file. */
  async write(path: string, content: Input, { signal }: CallOptions = {}): Promise<void> {
    signal?.throwIfAborted();
    const env = { [STEP]: `(upload) ${path}` };
    await this.run(["sh", "-c", REPLACE_FILE, "sh", path], { stdin: content, env, signal });
  }

  /** Waits until a program in the guest accepts connections, by default for a minute. */
  async waitForPort(
    port: number,
    { timeoutMs = 60_000, signal }: CallOptions & { timeoutMs?: number } = {},
  ): Promise<void> {
    const request = { vm: this.id, until: WaitFor.PORT, port: whole("port", port, 1) };
    const deadlineMs = whole("timeoutMs", timeoutMs, 1);
    await this.api.call(VmService.method.waitVm, request, { deadlineMs, retryMs: deadlineMs, signal });
  }

  /** Opens a port on 127.0.0.1 that leads to a TCP port of the guest. */
  async forward(port: number, options: ForwardOptions = {}): Promise<ForwardedPort> {
    return forward(this.api, this.id, whole("port", port, 1), options);
  }

  /** Lets everybody reach a port through its web address, or requires a key again. */
  async expose(port: number, isPublic = true, options: CallOptions = {}): Promise<void> {
    const change = { case: isPublic ? ("expose" as const) : ("hide" as const), value: whole("port", port, 1) };
    await this.api.call(GatewayService.method.setServing, { vm: this.id, change }, options);
  }

  /**
   * Captures the VM, which continues to run. Returns when the snapshot is on disk, or with `wait: false` as soon as it
   * can be forked.
   */
  async snapshot(
    name: string,
    options: CallOptions & { ttlMs?: number; message?: string; wait?: boolean } = {},
  ): Promise<Snapshot> {
    const noWait = options.wait === false;
    const request = { vm: this.id, name, keep: keep(options.ttlMs), message: options.message, noWait };
    const capture = async () => {
      const { id } = await this.api.call(SnapshotService.method.createSnapshot, request);
      return new Snapshot(this.api, id, name, "created");
    };
    return this.api.creating(options.signal, capture, (snapshot) => snapshot.delete());
  }

  /** Puts memory, processes and disk back to a snapshot. */
  async reset(snapshot: Snapshot | string, options: CallOptions = {}): Promise<void> {
    await this.api.call(VmService.method.resetVm, { vm: this.id, snapshot: idOf(snapshot) }, options);
  }

  /**
   * Takes back the last step, or several: files, processes and memory. The result's `warnings` say what stays.
   *
   * The present state is saved for {@link redo}. A VM that does not run needs `discard`, which leaves that out. With
   * `keepRunning`, the commands that were running at the target continue from there, as a server should.
   */
  async undo(
    steps?: number,
    options: CallOptions & { discard?: boolean; keepRunning?: boolean } = {},
  ): Promise<UndoResponse> {
    const target = steps === undefined ? undefined : { case: "steps" as const, value: whole("steps", steps) };
    const { discard, keepRunning } = options;
    return this.api.call(HistoryService.method.undo, { vm: this.id, target, discard, keepRunning }, options);
  }

  /** Returns to the state that the last {@link undo} has left. */
  redo(options: CallOptions = {}): Promise<UndoResponse> {
    return this.api.call(HistoryService.method.undo, { vm: this.id, target: { case: "redo", value: true } }, options);
  }

  /** Deletes the VM with its disk, even while it runs. Its forks continue to run. */
  async delete(options: CallOptions = {}): Promise<void> {
    await this.api.call(VmService.method.deleteVm, { vm: this.id, force: true }, options);
  }
}

function reading(path: string): Command {
  return ["cat", "--", path === "-" ? "./-" : path];
}

/** Disposing tries all VMs, also those that the user has taken out of the array, before it reports a failure. */
function disposable(vms: readonly Vm[]): Forks {
  const dispose = async () => {
    const outcomes = await Promise.allSettled(vms.map((vm) => vm[Symbol.asyncDispose]()));
    for (const outcome of outcomes) if (outcome.status === "rejected") throw outcome.reason;
  };
  return Object.defineProperty([...vms], Symbol.asyncDispose, { value: dispose }) as Forks;
}
