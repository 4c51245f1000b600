/** Turns arguments into the fields of requests. */

import { Readable } from "node:stream";
import { isUint8Array } from "node:util/types";
import { EgressScope } from "./gen/forkypig/v1/egress_policy_pb.js";

/** A command line for `sh -c`, or a program with its arguments. */
export type Command = string | readonly string[];

/** Text, bytes, or a stream of either, such as a `Readable`. */
export type Input = string | Uint8Array | AsyncIterable<string | Uint8Array>;

/** What a guest may connect to. A rule is an address, a range, a name or `*.name`, with an optional `:port`. */
export interface Egress {
  /** `scope` or `allow` starts a new policy, so `allow: []` closes everything. `deny` alone adds to the one that a fork inherits. */
  scope?: "all" | "public" | "none";
  allow?: string[];
  deny?: string[];
}

const SCOPES = { all: EgressScope.ALL, public: EgressScope.PUBLIC, none: EgressScope.NONE };

/** Fails for a word that the types forbid. In plain JavaScript, it would otherwise select the default. */
export function choice<K extends string, V>(name: string, choices: Record<K, V>, word: K): V {
  if (Object.hasOwn(choices, word)) return choices[word];
  throw new TypeError(`${name} must be one of ${Object.keys(choices).join(", ")}`);
}

export function egressPolicy(egress: Egress | undefined) {
  if (egress === undefined) return undefined;
  if (typeof egress !== "object" || egress === null)
    throw new TypeError("egress is an object with scope, allow or deny");
  const { scope, allow, deny = [], ...others } = egress;
  const [unknown] = Object.keys(others);
  if (unknown) throw new TypeError(`egress has no option ${unknown}`);
  if (!Array.isArray(allow ?? []) || allow === null || !Array.isArray(deny)) {
    throw new TypeError("allow and deny are arrays of rules");
  }

  // The API cannot tell an empty list from none.
  const word = scope === undefined && allow?.length === 0 ? "none" : scope;
  return { scope: word === undefined ? undefined : choice("scope", SCOPES, word), allow, deny };
}

export function words(command: Command): string[] {
  return typeof command === "string" ? ["sh", "-c", command] : [...command];
}

export function bytes(value: string | Uint8Array): Uint8Array {
  if (typeof value === "string") return Buffer.from(value);
  if (isUint8Array(value)) return value;
  throw new TypeError("expected a string or a Uint8Array");
}

/** Leaves out undefined values, as `child_process` does. */
export function variables(env: Record<string, string | undefined> = {}): string[] {
  return Object.entries(env).flatMap(([name, value]) => (value === undefined ? [] : [`${name}=${value}`]));
}

/** Checks a number for a field of 32 bits, before the encoder fails on it in the middle of a call. */
export function whole(name: string, value = 0, least = 0): number {
  if (Number.isInteger(value) && value >= least && value < 2 ** 32) return value;
  throw new RangeError(`${name} must be a whole number of at least ${least}`);
}

export function milliseconds(name: string, value = 0): bigint {
  if (Number.isFinite(value) && value >= 0 && value <= Number.MAX_SAFE_INTEGER) return BigInt(Math.ceil(value));
  throw new RangeError(`${name} must be a number of milliseconds`);
}

export function mebibytes(name: string, value?: number): bigint {
  return BigInt(whole(name, value)) << 20n;
}

export function keep(ttlMs: number | undefined) {
  return ttlMs === undefined ? undefined : { howLong: { case: "ttlMs" as const, value: milliseconds("ttlMs", ttlMs) } };
}

/** The largest data in one message, in bytes. */
const PIECE = 64 << 10;

/** The streams that a call has begun to read. */
const taken = new WeakSet<object>();

/** Refuses what would silently be an empty or partial input. */
export function checkInput(input: Input): void {
  if (typeof input === "string" || isUint8Array(input)) return;
  if (!(Symbol.asyncIterator in Object(input))) throw new TypeError("expected a string, a Uint8Array or a stream");
  if (taken.has(input) || (input instanceof Readable && input.readableEnded)) {
    throw new TypeError("this stream has been read already");
  }
}

export async function* pieces(input: Input): AsyncGenerator<Uint8Array> {
  checkInput(input);
  // Other iterables start from their beginning each time.
  if (typeof input === "object" && ("next" in input || "pipe" in input || "getReader" in input)) taken.add(input);

  for await (const chunk of typeof input === "string" || isUint8Array(input) ? [input] : input) {
    const data = bytes(chunk);
    for (let at = 0; at < data.length; at += PIECE) yield data.subarray(at, at + PIECE);
  }
}

/** A VM or a snapshot, or its name. */
export type Named = string | { readonly id: string };

export function idOf(object: Named): string {
  return typeof object === "string" ? object : object.id;
}
