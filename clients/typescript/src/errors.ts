/** Results of programs, and the errors of this package. */

import { Code, ConnectError } from "@connectrpc/connect";
import type { Reason as ApiReason } from "./gen/forkypig/v1/errors_pb.js";
import type { ApplyResponse } from "./gen/forkypig/v1/history_pb.js";
import { ErrorInfoSchema, RetryInfoSchema } from "./gen/google/rpc/error_details_pb.js";

/** A name from the API's `Reason`, or else of gRPC's status code. A newer cluster may send others. */
export type Reason =
  keyof typeof ApiReason | "CONFLICT" | "DEADLINE_EXCEEDED" | "UNAUTHENTICATED" | "UNAVAILABLE" | (string & {});

/** A program that has ended. */
export interface Result {
  /** As a shell reports it. `null` if the program did not run to its end: `error` says why. */
  exitCode: number | null;
  stdout: Buffer;
  stderr: Buffer;
  error: string;
  /** True if a part of the output is missing. A map keeps 64 KiB for each item. */
  truncated: boolean;
  /** If the program has failed: the connections that the VM's egress policy refused meanwhile. */
  refused?: string[];
}

/** A call has failed. */
export class ForkyPigError extends Error {
  override readonly name: string = "ForkyPigError";
  /** True if the cluster has said that the same call may succeed later. */
  readonly mayPass: boolean;

  constructor(
    message: string,
    readonly reason: Reason = "WORK_FAILED",
    options: ErrorOptions & { mayPass?: boolean } = {},
  ) {
    super(message, options);
    this.mayPass = options.mayPass ?? false;
  }
}

/** A program did not exit with 0. */
export class CommandError extends ForkyPigError {
  override readonly name = "CommandError";

  constructor(readonly result: Result) {
    const message = `${result.error || `exit code ${result.exitCode}`}: ${result.stderr.subarray(-2000)}`;
    super([message, ...(result.refused ?? [])].join("\n"));
  }
}

/** An apply has conflicts. `result.written` says whether the other changes were made. */
export class ConflictError extends ForkyPigError {
  override readonly name = "ConflictError";

  constructor(readonly result: ApplyResponse) {
    const paths = result.changes.filter((change) => change.action === "conflict").map((change) => change.path);
    super(`conflicts in ${JSON.stringify(paths.slice(0, 10))}${paths.length > 10 ? " and more" : ""}`, "CONFLICT");
  }
}

/** The connection broke during a call, which may have taken effect. */
export class BrokenConnection extends ForkyPigError {
  constructor(cause: ConnectError) {
    super(`the connection to the gateway broke: ${cause.rawMessage}`, "UNAVAILABLE", { cause });
  }
}

/** Returns what a call throws. After an abort, that is the signal's reason, as with `fetch`. */
export function translated(error: unknown, signal?: AbortSignal): unknown {
  if (signal?.aborted) return signal.reason;
  if (!(error instanceof ConnectError)) return error;
  if (error.cause instanceof ForkyPigError) return error.cause;

  const [info] = error.findDetails(ErrorInfoSchema);
  if (info) {
    const message = [error.rawMessage, info.metadata.hint].filter(Boolean).join("; ");
    const isShutdown = info.reason === "PENDING" && info.metadata.cause !== "deadline";
    const mayPass = isShutdown || error.findDetails(RetryInfoSchema).length > 0;
    return new ForkyPigError(message, info.reason, { mayPass });
  }

  // Only the library's own errors lack the status of an answer.
  if (!error.metadata.has("grpc-status") && error.code !== Code.DeadlineExceeded) return new BrokenConnection(error);
  return new ForkyPigError(error.rawMessage, Code[error.code].replace(/\B[A-Z]/g, "_$&").toUpperCase());
}
