/** The machine of one test, for the fixtures of Playwright Test and Vitest. `fpagent dev --stack` does the work. */

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import { ForkyPigError } from "./errors.js";
import { findProgram } from "./program.js";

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
  /** Runs a program in the machine, and returns its output. Throws if it fails. */
  run(...command: string[]): Promise<string>;
}

/** Each directory's tests keep the files with which the first of them ran. */
const snapshots = new Map<string, string>();

/** Runs `test` with a new stack. If it returns false, keeps the machine for an hour, and says how to open it. */
export async function withStack(cwd: string, test: (stack: Stack) => Promise<boolean>): Promise<void> {
  const fpagent = findProgram();
  const snapshot = snapshots.get(cwd);
  const words = ["dev", "--stack", ...(snapshot ? [snapshot] : [])];
  const program = spawn(fpagent, words, { cwd, stdio: ["pipe", "pipe", "inherit"] });
  await once(program, "spawn").catch((cause) => {
    throw new ForkyPigError(`cannot run ${fpagent}`, "WORK_FAILED", { cause });
  });
  const closed = once(program, "close");
  // After Ctrl-C, the program has ended by itself.
  program.stdin.on("error", () => {});

  try {
    const { value: line } = await createInterface(program.stdout)[Symbol.asyncIterator]().next();
    if (!line) throw new ForkyPigError("fpagent could not start the stack; its output says why", "WORK_FAILED");
    const { vm, url, ports, proxy, base_url: baseURL, exec, advice, snapshot } = JSON.parse(line);
    snapshots.set(cwd, snapshot);

    const run = async (...command: string[]) =>
      (await promisify(execFile)(fpagent, [...exec, ...command], { maxBuffer: 1 << 30 })).stdout;
    if (!(await test({ vm, url, ports, proxy, baseURL, run }))) {
      program.stdin.write("keep\n");
      console.error(advice);
    }
  } finally {
    // The machine ends with the program's input.
    program.stdin.end();
    await closed;
  }
}
