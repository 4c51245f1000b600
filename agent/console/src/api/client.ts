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

interface Problem {
  code: string | number;
  message: string;
  details?: { debug?: { metadata?: { hint?: string } } }[];
}

export class ApiError extends Error {
  readonly code: Problem["code"];

  constructor({ code, message, details }: Problem) {
    super([message, details?.[0]?.debug?.metadata?.hint].filter(Boolean).join("; "));
    this.code = code;
  }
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
  }).catch(() => {
    throw new Error("the gateway does not answer");
  });
  if (response.ok) return response;
  if (response.status === 401 && key === sessionKey.peek()) sessionKey.value = "";
  throw new ApiError(
    await response.json().catch(() => ({ code: response.status, message: `HTTP status ${response.status}` })),
  );
}

export async function call<M extends Method>(method: M, request: Request<M>, options: Options = {}): Promise<Reply<M>> {
  return (await post(method, request, options)).json();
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
    for (let read = await reader.read(); !read.done; read = await reader.read()) {
      const lines = (rest + decoder.decode(read.value, { stream: true })).split("\n");
      rest = lines.pop() ?? "";
      for (const line of lines) {
        const message = JSON.parse(line);
        if (message.error) throw new ApiError(message.error);
        yield message;
      }
    }
  } finally {
    await reader.cancel();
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
      wasClean ? resolve() : reject(new Error("the connection to the gateway is lost"));
  });
  return { send, close: () => socket.close(), ended };
}
