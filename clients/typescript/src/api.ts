/** Makes calls, and repeats them where that is safe. */

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import {
  create,
  type DescMessage,
  type DescMethodServerStreaming,
  type DescMethodStreaming,
  type DescMethodUnary,
  getOption,
  type MessageInitShape,
  type MessageShape,
} from "@bufbuild/protobuf";
import { isReflectMessage, type ReflectMessage, reflect } from "@bufbuild/protobuf/reflect";
import type { Transport } from "@connectrpc/connect";
import { createGrpcTransport } from "@connectrpc/connect-node";
import { Connection } from "./connection.js";
import { BrokenConnection, ForkyPigError, translated } from "./errors.js";
import { NodeService } from "./gen/forkypig/v1/node_pb.js";
import { needs } from "./gen/forkypig/v1/options_pb.js";

/** How long a call is repeated while the cluster elects a leader, or the gateway restarts. */
const RETRY_MS = 10_000;
const PAUSE_MS = 250;
/** The deadline that agents give a call without one. */
const DEFAULT_TIMEOUT_MS = 60_000;

export interface CallOptions {
  /** Ends the call, which then throws the signal's reason. */
  signal?: AbortSignal;
}

interface Limits extends CallOptions {
  /** The deadline of the call. An interrupted call is repeated until then. */
  deadlineMs?: number;
  /** How long even a call that fails from its start is repeated. */
  retryMs?: number;
}

export class Api {
  readonly transport: Transport;
  readonly #connection: Connection;
  readonly #features = new Set<string>();
  readonly #cleanups = new Set<Promise<unknown>>();
  // Private, so that logging an object does not print it.
  readonly #key: string;

  constructor(
    readonly url: URL,
    key: string,
    authorities?: string,
  ) {
    this.#key = key;
    this.#connection = new Connection(url, key, authorities);
    this.transport = createGrpcTransport({ baseUrl: this.#connection.authority, sessionManager: this.#connection });
  }

  get key(): string {
    return this.#key;
  }

  async close(): Promise<void> {
    await Promise.all(this.#cleanups);
    await this.#connection.close();
  }

  /** Makes a call with one answer. Its request id makes a change happen only once. */
  async call<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    fields: MessageInitShape<I>,
    limits: Limits = {},
  ): Promise<MessageShape<O>> {
    const request = await this.#prepared(method.input, fields, limits);
    return repeated(limits, async (timeoutMs) => {
      const answer = await this.transport.unary(method, derived(limits.signal), timeoutMs, undefined, request);
      return answer.message;
    });
  }

  /** Like {@link call}, and returns all answers. */
  async list<I extends DescMessage, O extends DescMessage>(
    method: DescMethodServerStreaming<I, O>,
    fields: MessageInitShape<I>,
    limits: Limits = {},
  ): Promise<MessageShape<O>[]> {
    const request = await this.#prepared(method.input, fields, limits);
    return repeated(limits, async () => {
      const answers: MessageShape<O>[] = [];
      for await (const answer of this.stream<I, O>(method, only(request), limits.signal)) answers.push(answer);
      return answers;
    });
  }

  /** Makes a call that is never repeated. Leaving the loop over its answers cancels it. */
  async *stream<I extends DescMessage, O extends DescMessage>(
    method: DescMethodStreaming<I, O>,
    requests: AsyncIterable<MessageInitShape<I>>,
    signal?: AbortSignal,
  ): AsyncGenerator<MessageShape<O>> {
    signal?.throwIfAborted();
    const cancel = new AbortController();

    try {
      const answers = await this.transport.stream(
        method,
        derived(cancel.signal, signal),
        undefined,
        undefined,
        requests,
      );
      for await (const answer of answers.message) {
        signal?.throwIfAborted();
        yield answer;
      }
    } catch (error) {
      throw translated(error, signal);
    } finally {
      cancel.abort();
    }
  }

  /**
   * Creates something. The cluster would finish that even without its caller, so after an abort the work continues in the
   * background, and its result is passed to `discard`. {@link close} waits for that.
   */
  async creating<T>(
    signal: AbortSignal | undefined,
    work: () => Promise<T>,
    discard: (made: T) => PromiseLike<unknown>,
  ): Promise<T> {
    signal?.throwIfAborted();
    const made = work();

    return new Promise((resolve, reject) => {
      const abort = () => {
        reject(signal?.reason);
        // Nobody is left to catch an error. A failed call has made nothing.
        const cleanup: Promise<unknown> = made.then(discard, () => {}).then(() => this.#cleanups.delete(cleanup), warn);
        this.#cleanups.add(cleanup);
      };
      const own = derived(signal);
      own.addEventListener("abort", abort, { once: true });
      made.finally(() => own.removeEventListener("abort", abort)).then(resolve, reject);
    });
  }

  async #prepared<I extends DescMessage>(schema: I, fields: MessageInitShape<I>, { signal }: CallOptions) {
    signal?.throwIfAborted();
    const request = create(schema, fields);
    for (const [field, feature] of neededFeatures(reflect(schema, request)))
      await this.#require(field, feature, signal);
    if ("requestId" in request) request.requestId = randomUUID();
    return request as MessageInitShape<I>;
  }

  /** Keeps a request from agents that would ignore one of its fields. */
  async #require(field: string, feature: string, signal?: AbortSignal): Promise<void> {
    if (this.#features.has(feature)) return;

    const { nodes } = await this.call(NodeService.method.listNodes, {}, { signal });
    const older = nodes.find(({ capacity }) => capacity && !capacity.features.includes(feature));
    if (older) throw new ForkyPigError(`the option ${field} needs a newer agent on ${older.name}`, "NOT_SUPPORTED");
    this.#features.add(feature);
  }
}

export function warn(error: unknown): void {
  process.emitWarning(error instanceof Error ? error : String(error));
}

/** A signal that follows the others. Node.js warns of more than ten listeners on one, and users share theirs. */
export function derived(...signals: (AbortSignal | undefined)[]): AbortSignal {
  return AbortSignal.any(signals.filter((signal) => signal !== undefined));
}

async function* only<T>(request: T): AsyncIterable<T> {
  yield request;
}

/** The name and the feature of each field that is set, and for which the .proto files name a feature. */
function* neededFeatures(message: ReflectMessage): Generator<[string, string]> {
  for (const field of message.fields.filter((field) => message.isSet(field))) {
    const feature = getOption(field, needs);
    if (feature) yield [field.localName, feature];

    const values = field.fieldKind === "list" ? message.get(field) : [message.get(field)];
    for (const value of values) if (isReflectMessage(value)) yield* neededFeatures(value);
  }
}

/** An interrupted call uses all of its time. One that fails from its start ends sooner. */
async function repeated<T>(limits: Limits, attempt: (timeoutMs?: number) => Promise<T>): Promise<T> {
  const { signal, deadlineMs, retryMs = 0 } = limits;
  const limit = deadlineMs ?? DEFAULT_TIMEOUT_MS;
  const begun = performance.now();
  let giveUp: number | undefined;

  for (;;) {
    signal?.throwIfAborted();
    try {
      return await attempt(deadlineMs && Math.max(1, Math.ceil(begun + deadlineMs - performance.now())));
    } catch (thrown) {
      const error = translated(thrown, signal);
      if (!(error instanceof ForkyPigError)) throw error;

      const elapsed = performance.now() - begun;
      const isEnding = error.reason === "PENDING" && error.mayPass;
      if (!isEnding && !["NO_QUORUM", "UNAVAILABLE"].includes(error.reason)) throw error;

      const wasWorking = giveUp === undefined && elapsed > RETRY_MS;
      giveUp ??= Math.max(elapsed + RETRY_MS, retryMs);
      if (isEnding || wasWorking || error instanceof BrokenConnection) giveUp = Math.max(giveUp, limit);
      if (elapsed > giveUp || elapsed + 2 * PAUSE_MS > (deadlineMs ?? Number.POSITIVE_INFINITY)) throw error;
    }
    await sleep(PAUSE_MS);
  }
}
