// Calls the JSON API. The types are generated from docs/openapi.json.

import { signal } from "@preact/signals";
import type { components, paths } from "./schema";

export type Api = components["schemas"];
export type Method = keyof paths extends `/forkypig.v1.${infer Name}` ? Name : never;
type Post<M extends Method> = paths[`/forkypig.v1.${M}`]["post"];
type Body<T> = T extends { content: infer Types } ? Types[keyof Types] : never;
export type Request<M extends Method> = Body<Post<M>["requestBody"]>;
export type Reply<M extends Method> = Body<Post<M>["responses"][200]>;

/** The session's key. It is no cookie, because browsers share cookies with guests' pages on the same domain. */
export const sessionKey = signal(localStorage.getItem("session") ?? "");

/** True once the cluster has refused the session's key. */
export const hasExpired = signal(false);

interface Problem {
  code: string;
  message: string;
  details?: { debug?: { reason?: string; metadata?: { hint?: string; field?: string } } }[];
}

export class ApiError extends Error {
  readonly code: string;
  readonly reason?: string;
  /** The invalid field of the request. */
  readonly field?: string;

  constructor({ code, message, details }: Problem) {
    const { reason, metadata } = details?.[0]?.debug ?? {};
    super([message, metadata?.hint].filter(Boolean).join("; "));
    this.code = code;
    this.reason = reason;
    this.field = metadata?.field;
  }
}

/** True if a call has not been refused, so that it may have had its effect, or may work later. */
export const isUnanswered = (error: unknown): boolean =>
  error instanceof ApiError && ["unavailable", "deadline_exceeded"].includes(error.code);

function noAnswer(): never {
  throw new ApiError({ code: "unavailable", message: "the gateway does not answer" });
}

interface Options {
  signal?: AbortSignal;
  key?: string;
}

async function post(method: Method, request: unknown, { signal, key = sessionKey.peek() }: Options): Promise<Response> {
  const headers = { "content-type": "application/json", "x-api-key": key };
  const response = await fetch(`/forkypig.v1.${method}`, {
    method: "POST",
    headers,
    body: JSON.stringify(request),
    credentials: "omit",
    signal,
  }).catch(noAnswer);
  if (response.ok) return response;
  if (response.status === 401 && key && key === sessionKey.peek()) {
    hasExpired.value = true;
    sessionKey.value = "";
  }

  // An answer without JSON is that of a proxy.
  const code = response.status >= 500 ? "unavailable" : "unknown";
  throw new ApiError(await response.json().catch(() => ({ code, message: `HTTP status ${response.status}` })));
}

export async function call<M extends Method>(method: M, request: Request<M>, options: Options = {}): Promise<Reply<M>> {
  return (await post(method, request, options)).json().catch(noAnswer);
}

/** Reads only as fast as the caller does. Leaving the loop cancels the call. */
export async function* stream<M extends Method>(
  method: M,
  request: Request<M>,
  options: Options = {},
): AsyncGenerator<Reply<M>> {
  const reader = (await post(method, request, options)).body?.getReader();
  if (!reader) return;
  const decoder = new TextDecoder();
  let rest = "";
  try {
    for (;;) {
      const read = await reader.read().catch(noAnswer);
      if (read.done) return;
      const lines = (rest + decoder.decode(read.value, { stream: true })).split("\n");
      rest = lines.pop() ?? "";
      for (const line of lines) {
        const message = JSON.parse(line);
        if (message.error) throw new ApiError(message.error);
        yield message;
      }
    }
  } finally {
    await Promise.allSettled([reader.cancel()]);
  }
}

/** Joins the parts of a streamed list. */
export async function list<M extends Method, T>(
  method: M,
  request: Request<M>,
  items: (part: Reply<M>) => T[] | undefined,
  signal?: AbortSignal,
): Promise<T[]> {
  const all: T[] = [];
  for await (const part of stream(method, request, { signal })) all.push(...(items(part) ?? []));
  return all;
}

export interface Socket<M extends Method> {
  send(request: Request<M>): void;
  close(): void;
  ended: Promise<void>;
}

/** A call over a WebSocket, which takes none of the six connections that a browser allows for each host. */
export function connect<M extends Method>(method: M, first: Request<M>, receive: (reply: Reply<M>) => void): Socket<M> {
  const socket = new WebSocket(`${location.origin.replace("http", "ws")}/forkypig.v1.${method}`, [
    "forkypig.v1",
    sessionKey.peek(),
  ]);
  const early = [first];
  const send = (request: Request<M>): void => {
    if (socket.readyState === WebSocket.CONNECTING) early.push(request);
    else if (socket.readyState === WebSocket.OPEN) socket.send(JSON.stringify(request));
  };
  socket.onopen = () => early.forEach(send);
  const ended = new Promise<void>((resolve, reject) => {
    socket.onmessage = ({ data }) => {
      const message = JSON.parse(data);
      if (message.error) reject(new ApiError(message.error));
      else receive(message);
    };
    socket.onclose = ({ wasClean }) =>
      wasClean
        ? resolve()
        : reject(new ApiError({ code: "unavailable", message: "the connection to the gateway is lost" }));
  });
  return { send, close: () => socket.close(), ended };
}
