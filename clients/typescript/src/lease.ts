/** Leases, which delete VMs when this program has ended. */

import { type Api, warn } from "./api.js";
import { LeaseService } from "./gen/forkypig/v1/lease_pb.js";

/** Number of renewals during the lifetime of a lease. */
const RENEWALS = 6;

/** Keeps the forks that are made with it. It is renewed until it is ended, or until this program ends. */
export class Lease implements AsyncDisposable {
  readonly #api: Api;
  readonly #renewals: NodeJS.Timeout;

  /** @internal */
  constructor(
    api: Api,
    readonly id: string,
    ttlMs: number,
  ) {
    this.#api = api;
    const renew = () => api.call(LeaseService.method.renewLease, { lease: id }).catch(warn);
    this.#renewals = setInterval(renew, ttlMs / RENEWALS).unref();
  }

  /** Deletes all that the lease keeps. */
  async end(): Promise<void> {
    clearInterval(this.#renewals);
    await this.#api.call(LeaseService.method.endLease, { lease: this.id });
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.end();
  }
}
