/** Runs a program in many forks. */

import type { Api, CallOptions } from "./api.js";
import { ForkyPigError, type Result } from "./errors.js";
import { MapService, MapState, type Map as StartedMap } from "./gen/forkypig/v1/map_pb.js";
import { bytes, type Command, type Egress, egressPolicy, milliseconds, variables, whole, words } from "./messages.js";

export interface MapOptions extends CallOptions {
  /** The number of forks at once. The default is 8. */
  parallel?: number;
  /** Whether to use all nodes. */
  spread?: boolean;
  /** How often an item is repeated if its fork or its node fails. The default is 2. */
  retries?: number;
  /** The time limit of each program. */
  timeoutMs?: number;
  env?: Record<string, string | undefined>;
  user?: string;
  egress?: Egress;
}

/** The forks of a map whose node has failed are deleted after this time. */
const LEASE_TTL_MS = 60_000n;

export async function map(
  api: Api,
  source: string,
  command: Command,
  inputs: Iterable<string | Uint8Array>,
  options: MapOptions,
): Promise<Result[]> {
  if (typeof inputs === "string") throw new TypeError("inputs is a list, with the standard input of each program");
  const items = Array.from(inputs, bytes);
  if (items.length === 0) return [];

  const request = {
    source,
    count: items.length,
    inputs: items,
    argv: words(command).map(bytes),
    env: variables(options.env),
    user: options.user,
    parallel: whole("parallel", options.parallel ?? 8, 1),
    spread: options.spread,
    retries: whole("retries", options.retries ?? 2),
    limitMs: milliseconds("timeoutMs", options.timeoutMs),
    leaseTtlMs: LEASE_TTL_MS,
    egress: egressPolicy(options.egress),
  };
  const remove = ({ id }: StartedMap) => api.call(MapService.method.deleteMap, { map: id, force: true });
  const started = await api.creating(options.signal, () => api.call(MapService.method.startMap, request), remove);

  const reading = api.list(MapService.method.readMap, { map: started.id }, { signal: options.signal });
  const parts = await reading.finally(() => remove(started));
  const ended = parts.at(-1)?.ended;
  if (ended?.state !== MapState.FINISHED) throw new ForkyPigError(ended?.reason || "the map was cancelled");

  const results = parts.flatMap((part) => part.results).sort((one, other) => one.index - other.index);
  return results.map(({ exitCode = null, stdout, stderr, error, truncated }) => ({
    exitCode,
    stdout: Buffer.from(stdout),
    stderr: Buffer.from(stderr),
    error,
    truncated,
  }));
}
