/** The entry to a cluster. */

import type { DescService } from "@bufbuild/protobuf";
import { type Client, createClient } from "@connectrpc/connect";
import { Api, type CallOptions } from "./api.js";
import { ForkyPigError } from "./errors.js";
import { ArchiveService } from "./gen/forkypig/v1/archive_pb.js";
import { LeaseService } from "./gen/forkypig/v1/lease_pb.js";
import { SnapshotService } from "./gen/forkypig/v1/snapshot_pb.js";
import { VmService, WaitFor } from "./gen/forkypig/v1/vm_pb.js";
import { Lease } from "./lease.js";
import { savedLogin } from "./logins.js";
import { Snapshot, START_DEADLINE_MS, Vm } from "./machines.js";
import { type Egress, egressPolicy, keep, mebibytes, milliseconds, whole } from "./messages.js";

export interface ClusterOptions {
  /** The address of any node's HTTP gateway. By default, `FORKYPIG_URL`, or else that of `fpagent login`. */
  url?: string | URL;
  /** From `fpagent key create`. By default, `FORKYPIG_KEY`, or else that of the address's login. */
  key?: string;
}

export interface CreateOptions extends CallOptions {
  cpus?: number;
  memoryMib?: number;
  /** Within the maxima, forks can have another size. */
  maxCpus?: number;
  maxMemoryMib?: number;
  /** The cluster deletes the VM after this time, even if this program has crashed. */
  ttlMs?: number;
  egress?: Egress;
  /** Takes a snapshot after each step, for `undo` and `bisect`. */
  checkpoints?: boolean;
}

const REGISTRY = "docker://";

/** A connection to a cluster. It is opened by the first call. */
export class Cluster implements AsyncDisposable {
  readonly #api: Api;

  constructor(options: ClusterOptions = {}) {
    const givenUrl = String(options.url ?? process.env.FORKYPIG_URL ?? "").trim();
    const givenKey = options.key ?? process.env.FORKYPIG_KEY;
    // A key without an address may be another cluster's.
    const login = givenUrl || givenKey === undefined ? savedLogin(givenUrl) : undefined;
    const address = givenUrl || (login?.url ?? "");
    const url = URL.canParse(address) ? new URL(address) : undefined;
    if (!url || !/^https?:$/.test(url.protocol) || url.username || url.search || url.hash) {
      throw new TypeError("run `fpagent login`, or set FORKYPIG_URL to a gateway, such as https://vms.example.net");
    }

    const key = (givenKey ?? login?.key ?? "").trim();
    if (!/^\w+$/.test(key)) throw new TypeError("set FORKYPIG_KEY to the output of `fpagent key create`");
    this.#api = new Api(url, key, login?.authorities);
  }

  /** Closes the connection. The VMs continue to run. */
  close(): Promise<void> {
    return this.#api.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /**
   * Boots a VM, and waits until it runs. `image` is a name, or docker://NAME:TAG, which is imported if it is missing. A
   * VM whose boot fails stays, so that its console can be read.
   */
  async create(name: string, image: string, options: CreateOptions = {}): Promise<Vm> {
    const { signal } = options;
    const request = {
      name,
      cpus: whole("cpus", options.cpus ?? 1, 1),
      memoryBytes: mebibytes("memoryMib", options.memoryMib),
      maxCpus: whole("maxCpus", options.maxCpus),
      maxMemoryBytes: mebibytes("maxMemoryMib", options.maxMemoryMib),
      keep: keep(options.ttlMs),
      network: { egress: egressPolicy(options.egress) },
      checkpoints: options.checkpoints ? { enabled: true } : undefined,
      image: image.startsWith(REGISTRY) ? await this.#pull(image.slice(REGISTRY.length), signal) : image,
    };

    const create = async () => {
      const { id } = await this.#api.call(VmService.method.createVm, request);
      return new Vm(this.#api, id, name, "created");
    };
    const vm = await this.#api.creating(signal, create, (vm) => vm.delete());

    const limits = { deadlineMs: START_DEADLINE_MS, retryMs: START_DEADLINE_MS, signal };
    await this.#api
      .call(VmService.method.waitVm, { vm: vm.id, until: WaitFor.RUNNING }, limits)
      .catch(async (error) => {
        if (signal?.aborted) await vm[Symbol.asyncDispose]();
        throw error;
      });
    return vm;
  }

  async #pull(reference: string, signal?: AbortSignal): Promise<string> {
    const image = (await this.#api.list(ArchiveService.method.pullImage, { reference }, { signal })).at(-1)?.image;
    if (!image) throw new ForkyPigError("the agent has ended the import without a result", "UNAVAILABLE");
    return image.id;
  }

  /** Creates a lease for `fork`. If this program dies, the cluster deletes the lease's forks after `ttlMs`, by default a minute. */
  async lease(options: CallOptions & { ttlMs?: number } = {}): Promise<Lease> {
    const { ttlMs = 60_000 } = options;
    const request = { ttlMs: milliseconds("ttlMs", ttlMs) };
    return new Lease(this.#api, (await this.#api.call(LeaseService.method.createLease, request, options)).id, ttlMs);
  }

  /** Finds a VM by its name or id. */
  async vm(name: string, options: CallOptions = {}): Promise<Vm> {
    const found = await this.#api.call(VmService.method.getVm, { vm: name }, options);
    return new Vm(this.#api, found.id, found.name, "found");
  }

  /** Lists the VMs that the key may see. */
  async vms(options: CallOptions = {}): Promise<Vm[]> {
    const parts = await this.#api.list(VmService.method.listVms, {}, options);
    return parts.flatMap((part) => part.vms).map(({ id, name }) => new Vm(this.#api, id, name, "found"));
  }

  /** Finds a snapshot by its name or id, or as VM~N. */
  async snapshot(name: string, options: CallOptions = {}): Promise<Snapshot> {
    const found = await this.#api.call(SnapshotService.method.getSnapshot, { snapshot: name }, options);
    return new Snapshot(this.#api, found.id, found.name, "found");
  }

  /** Returns Connect's client for a service of `forkypig/v1/*`, for calls that have no method here. */
  client<Service extends DescService>(service: Service): Client<Service> {
    return createClient(service, this.#api.transport);
  }
}
