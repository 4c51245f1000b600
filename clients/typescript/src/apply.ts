/** Applies the changes of a fork: to a VM through the API, and to this computer through `fpagent`. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { resolve } from "node:path";
import { text } from "node:stream/consumers";
import { create, fromJsonString } from "@bufbuild/protobuf";
import type { Api, CallOptions } from "./api.js";
import { ConflictError, ForkyPigError } from "./errors.js";
import { type ApplyResponse, ApplyResponseSchema, HistoryService, OnConflict } from "./gen/forkypig/v1/history_pb.js";
import { choice, idOf, type Named } from "./messages.js";
import { findProgram } from "./program.js";

/** The options of `fpagent apply`. */
export interface ApplyOptions extends CallOptions {
  /** The VM in which the target is. Without it, the target is a directory of this computer. */
  vm?: Named;
  /** The snapshot that the changes are relative to. By default, the fork's origin. */
  since?: Named;
  /** Apply only the changes of the last step. */
  step?: boolean;
  /** The default is `stop`, which writes nothing if there is a conflict. */
  onConflict?: "stop" | "markers" | "ours" | "theirs";
  dryRun?: boolean;
  /** Also apply files that Git ignores. */
  includeIgnored?: boolean;
  /** Ignore what earlier applies have brought to the target. */
  again?: boolean;
  /** Whether a target VM gets a snapshot for `undo`. The default is true. */
  snapshot?: boolean;
}

const POLICIES = {
  stop: OnConflict.UNSPECIFIED,
  markers: OnConflict.MARKERS,
  ours: OnConflict.TARGET,
  theirs: OnConflict.SOURCE,
};

export async function apply(
  api: Api,
  source: string,
  path: string,
  target: string,
  options: ApplyOptions,
): Promise<ApplyResponse> {
  const { vm, step, dryRun, includeIgnored, again, signal, onConflict = "stop" } = options;
  const since = idOf(options.since ?? "");
  const policy = choice("onConflict", POLICIES, onConflict);

  let result: ApplyResponse;
  if (vm === undefined) {
    const switches = {
      [`--since=${since}`]: since,
      [`--${onConflict}`]: onConflict !== "stop",
      "--step": step,
      "--dry-run": dryRun,
      "--include-ignored": includeIgnored,
      "--again": again,
    };
    const chosen = Object.keys(switches).filter((name) => switches[name]);
    result = await withProgram(api, [...chosen, "--", `${source}:${path}`, resolve(target)], signal);
  } else {
    const request = {
      changes: { source, path, since, step },
      vm: idOf(vm),
      path: target,
      options: { onConflict: policy, dryRun, includeIgnored, again },
      noSnapshot: options.snapshot === false,
    };
    const parts = await api.list(HistoryService.method.apply, request, { signal });
    result = { ...create(ApplyResponseSchema), ...parts.at(-1), changes: parts.flatMap((part) => part.changes) };
  }

  if (result.conflicts > 0) throw new ConflictError(result);
  return result;
}

/** The names and contents are hostile input, so there is one implementation that writes them. */
async function withProgram(api: Api, words: string[], signal?: AbortSignal): Promise<ApplyResponse> {
  const fpagent = findProgram();
  const program = spawn(fpagent, ["apply", "-o", "json", `--gateway=${api.url}`, ...words], {
    env: {
      ...process.env,
      FORKYPIG_CA: process.env.FORKYPIG_CA || process.env.NODE_EXTRA_CA_CERTS,
      FORKYPIG_KEY: api.key,
    },
    stdio: ["ignore", "pipe", "pipe"],
    signal,
  });

  const ended = Promise.all([text(program.stdout), text(program.stderr), once(program, "close")]);
  const [output, errors] = await ended.catch((cause) => {
    signal?.throwIfAborted();
    throw new ForkyPigError(`cannot run ${fpagent}`, "WORK_FAILED", { cause });
  });

  if (!output) throw new ForkyPigError(errors.trim().replace(/^fpagent: /, "") || "fpagent was ended");
  return fromJsonString(ApplyResponseSchema, output, { ignoreUnknownFields: true });
}
