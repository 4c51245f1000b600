/** The machine of one test, for the fixtures of Playwright Test and Vitest. `fpagent dev --stack` does the work. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { posix } from "node:path";
import { createInterface } from "node:readline";
import { buffer } from "node:stream/consumers";
import { pipeline } from "node:stream/promises";
import { CommandError, ForkyPigError, type Result } from "./errors.js";
import { type Command, milliseconds, pieces, variables, words } from "./messages.js";
import { findProgram } from "./program.js";
import type { RunOptions } from "./run.js";

/** A fork of the project's running stack, with the worktree's files. forkypig.toml describes it. */
export interface Stack {
  /** The name of its VM. */
  readonly vm: string;
  /** The first of its `ports`, as http://127.0.0.1:PORT. */
  readonly url: string;
  /** The port on 127.0.0.1 for each port of the machine. */
  readonly ports: Readonly<Record<number, number>>;
  /** A SOCKS proxy through which a browser sees the machine's own localhost. */
  readonly proxy: string;
  /** The first of its `ports`, for such a browser. */
  readonly baseURL: string;
  /** Runs a command where `fpagent dev` would, and returns how it has ended. */
  run(command: Command, options: RunOptions & { check: false }): Promise<Result>;
  /** Returns the command's output, and throws if it fails. As in `Vm.run`, a single string is for the shell. */
  run(command: Command, options?: RunOptions): Promise<string>;
  /** The same for a program and its arguments. */
  run(program: string, ...words: string[]): Promise<string>;
}

/** Where `fpagent dev` would run a command. */
interface Place {
  vm: string;
  cwd: string | null;
  service: string | null;
  user: string | null;
}

/** Each directory's tests keep the files with which the first of them ran. */
const snapshots = new Map<string, string>();

/** Runs `test` with a new stack. If it returns false, keeps the machine for an hour, and says how to open it. */
export async function withStack(cwd: string, test: (stack: Stack) => Promise<boolean>): Promise<void> {
  const fpagent = findProgram();
  const snapshot = snapshots.get(cwd);
  const options = ["dev", "--stack", ...(snapshot ? [snapshot] : [])];
  const program = spawn(fpagent, options, { cwd, stdio: ["pipe", "pipe", "inherit"] });
  await once(program, "spawn").catch((cause) => {
    throw new ForkyPigError(`cannot run ${fpagent}`, "WORK_FAILED", { cause });
  });
  const closed = once(program, "close");
  // After Ctrl-C, the program has ended by itself.
  program.stdin.on("error", () => {});

  try {
    const { value: line } = await createInterface(program.stdout)[Symbol.asyncIterator]().next();
    if (!line) throw new ForkyPigError("fpagent could not start the stack; its output says why", "WORK_FAILED");
    const found = JSON.parse(line);
    const { vm, url, ports, proxy, base_url: baseURL, advice } = found;
    snapshots.set(cwd, found.snapshot);

    const run = ((command: Command, ...rest: (string | RunOptions | undefined)[]) =>
      typeof rest[0] === "string"
        ? runIn(found, [command, ...rest] as string[], {})
        : runIn(found, command, rest[0] ?? {})) as Stack["run"];
    if (!(await test({ vm, url, ports, proxy, baseURL, run }))) {
      program.stdin.write("keep\n");
      console.error(advice);
    }
  } finally {
    // The machine ends at the first line of input.
    program.stdin.end("delete\n");
    await closed;
  }
}

async function runIn(place: Place, command: Command, options: RunOptions): Promise<Result | string> {
  const { stdin, signal, check = true } = options;
  const timeout = milliseconds("timeoutMs", options.timeoutMs);
  const values = {
    cwd: options.cwd && place.cwd ? posix.resolve(place.cwd, options.cwd) : options.cwd || place.cwd,
    service: place.service,
    user: options.user || place.user,
    timeout: timeout && `${timeout}ms`,
  };
  const flags = Object.entries(values).flatMap(([name, value]) => (value ? [`--${name}=${value}`] : []));
  flags.push(...variables(options.env).map((variable) => `--env=${variable}`), ...(stdin === undefined ? [] : ["-i"]));

  const program = spawn(findProgram(), ["exec", place.vm, ...flags, "--", ...words(command)], { signal });
  // A program need not read all of its input, but a part must not look complete.
  const feeding = pipeline(pieces(stdin ?? ""), program.stdin).catch((error) => {
    if (!["EPIPE", "ERR_STREAM_PREMATURE_CLOSE"].includes(error.code)) throw error;
  });
  const [stdout, stderr, [exitCode]] = await Promise.all([
    buffer(program.stdout),
    buffer(program.stderr),
    once(program, "close"),
    feeding,
  ]).finally(() => program.kill());

  const result = { exitCode, stdout, stderr, error: "", truncated: false };
  if (check && exitCode !== 0) throw new CommandError(result);
  return check ? stdout.toString() : result;
}
