/** Runs programs in a VM. */

import { EventEmitter } from "node:events";
import type { MessageInitShape } from "@bufbuild/protobuf";
import { type Api, type CallOptions, derived } from "./api.js";
import { CommandError, ForkyPigError, type Result } from "./errors.js";
import { type ExecEnd, type ExecRequestSchema, GuestService } from "./gen/forkypig/v1/guest_pb.js";
import { bytes, type Command, checkInput, type Input, milliseconds, pieces, variables, words } from "./messages.js";

export interface RunOptions extends CallOptions {
  /** If a stream fails, the program is ended, and does not see an end of its input. */
  stdin?: Input;
  env?: Record<string, string | undefined>;
  /** By default, the user's home directory. */
  cwd?: string;
  /** By default, root. */
  user?: string;
  /** Ends the program after this time. */
  timeoutMs?: number;
  /** Whether to throw a {@link CommandError} unless the program exits with 0. The default is true. */
  check?: boolean;
}

/** Output of a program, or at last its end. */
export type RunEvent =
  { type: "stdout" | "stderr"; data: Buffer } | ({ type: "exit" } & Omit<Result, "stdout" | "stderr">);

/** Bytes of standard error that the {@link CommandError} of a stream has. */
const KEPT_ERRORS = 64 << 10;

export async function run(api: Api, vm: string, command: Command, options: RunOptions): Promise<Result> {
  const output = { stdout: [] as Buffer[], stderr: [] as Buffer[] };
  for await (const event of events(api, vm, command, options)) {
    if (event.type !== "exit") {
      output[event.type].push(event.data);
      continue;
    }
    const { type: _, ...end } = event;
    return checked({ ...end, stdout: Buffer.concat(output.stdout), stderr: Buffer.concat(output.stderr) }, options);
  }
  throw new Error("events always end with an exit or an error");
}

export async function* stream(api: Api, vm: string, command: Command, options: RunOptions): AsyncGenerator<RunEvent> {
  let stderr = Buffer.alloc(0);
  for await (const event of events(api, vm, command, options)) {
    if (event.type === "stderr") stderr = Buffer.concat([stderr, event.data]).subarray(-KEPT_ERRORS);
    if (event.type === "exit") {
      const { type: _, ...end } = event;
      checked({ ...end, stdout: Buffer.alloc(0), stderr, truncated: true }, options);
    }
    yield event;
  }
}

function checked(result: Result, { check = true }: RunOptions): Result {
  if (check && result.exitCode !== 0) throw new CommandError(result);
  return result;
}

async function* events(api: Api, vm: string, command: Command, options: RunOptions): AsyncGenerator<RunEvent> {
  const { stdin, signal } = options;
  checkInput(stdin ?? "");
  const start = {
    vm,
    argv: words(command).map(bytes),
    env: variables(options.env).map(bytes),
    cwd: bytes(options.cwd ?? ""),
    user: options.user,
    timeoutMs: milliseconds("timeoutMs", options.timeoutMs),
    input: stdin !== undefined,
  };

  const inputFailed = new AbortController();
  // A stream can fail before the connection is open, and before anything reads it.
  const fail = (error: Error) => {
    // Node.js aborts a stream that is not read to its end, which is no failure of the program.
    if (error.name !== "AbortError") inputFailed.abort(error);
  };
  if (stdin instanceof EventEmitter) stdin.on("error", fail);

  async function* input(): AsyncGenerator<Uint8Array> {
    try {
      for await (const piece of pieces(stdin ?? "")) yield piece;
    } catch (error) {
      inputFailed.abort(error);
      // The end of the requests would be the end of the input, and a part of it would look complete.
      await new Promise(() => {});
    }
  }
  // Connect throws its own errors into this generator, which only closes `input`.
  async function* requests(): AsyncGenerator<MessageInitShape<typeof ExecRequestSchema>> {
    yield { part: { case: "start", value: start } };
    for await (const value of input()) yield { part: { case: "input", value } };
  }

  const ended = derived(signal, inputFailed.signal);
  for await (const { part } of api.stream(GuestService.method.exec, requests(), ended)) {
    if (part.case === "output") yield { type: "stdout", data: Buffer.from(part.value) };
    if (part.case === "errors") yield { type: "stderr", data: Buffer.from(part.value) };
    if (part.case === "end") return yield exit(part.value);
  }
  throw new ForkyPigError("the agent ended while the program ran", "UNAVAILABLE");
}

function exit({ how, outputIncomplete, refused }: ExecEnd): RunEvent {
  const end = { type: "exit" as const, truncated: outputIncomplete, ...(refused.length > 0 && { refused }) };
  switch (how.case) {
    case "code":
      return { ...end, exitCode: how.value, error: "" };
    case "signal":
      return { ...end, exitCode: 128 + how.value, error: "" };
    case "notStarted":
      return { ...end, exitCode: null, error: how.value };
    case "timedOut":
      return { ...end, exitCode: null, error: "timed out" };
    default:
      return { ...end, exitCode: null, error: "the agent has not said how the program ended" };
  }
}
