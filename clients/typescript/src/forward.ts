/** Forwards a local port to a VM. */

import { once } from "node:events";
import { type AddressInfo, createServer, type Socket } from "node:net";
import type { MessageInitShape } from "@bufbuild/protobuf";
import { type Api, type CallOptions, warn } from "./api.js";
import { type ForwardRequestSchema, GuestService } from "./gen/forkypig/v1/guest_pb.js";
import { pieces } from "./messages.js";

export interface ForwardOptions extends CallOptions {
  /** By default, a free one. */
  localPort?: number;
  /** Gets the reason why a connection to the guest failed. By default, it becomes a warning of the process. */
  onError?: (error: unknown) => void;
}

/** A port on 127.0.0.1 that leads to a guest. */
export interface ForwardedPort extends AsyncDisposable {
  readonly port: number;
  /** Stops listening, and resets the connections that are still open. */
  close(): Promise<void>;
}

export async function forward(api: Api, vm: string, port: number, options: ForwardOptions): Promise<ForwardedPort> {
  const { localPort = 0, onError = warn, signal } = options;
  signal?.throwIfAborted();

  const sockets = new Set<Socket>();
  const server = createServer({ allowHalfOpen: true, noDelay: true }, (socket) => {
    sockets.add(socket);
    socket.once("close", () => sockets.delete(socket));
    carry(api, vm, port, socket).catch(onError);
  });
  await once(server.listen(localPort, "127.0.0.1"), "listening");

  const close = async () => {
    signal?.removeEventListener("abort", close);
    const closed = new Promise((resolve) => server.close(resolve));
    for (const socket of sockets) socket.writableFinished ? socket.destroy() : socket.resetAndDestroy();
    await closed;
  };
  const forwarded = { port: (server.address() as AddressInfo).port, close, [Symbol.asyncDispose]: close };

  signal?.addEventListener("abort", close);
  if (signal?.aborted) await close();
  signal?.throwIfAborted();
  return forwarded;
}

/** Carries one connection until both sides have closed it. */
async function carry(api: Api, vm: string, port: number, socket: Socket): Promise<void> {
  // After an orderly close, the last bytes may still be on their way to the guest.
  const broken = new AbortController();
  socket.on("error", () => {});
  socket.once("close", () => {
    if (!socket.readableEnded || !socket.writableFinished) broken.abort();
  });

  async function* requests(): AsyncGenerator<MessageInitShape<typeof ForwardRequestSchema>> {
    yield { part: { case: "start", value: { vm, port } } };
    for await (const value of pieces(socket.iterator({ destroyOnReturn: false })))
      yield { part: { case: "data", value } };
    yield { part: { case: "end", value: true } };
  }

  try {
    for await (const { part } of api.stream(GuestService.method.forward, requests(), broken.signal)) {
      if (part.case === "data" && !socket.write(part.value)) await once(socket, "drain", { signal: broken.signal });
      if (part.case === "end") socket.end();
    }
    // The guest has closed its socket. Like its kernel, refuse further data, but only after its answer has left.
    socket.end(() => socket.destroy());
  } catch (error) {
    // The local program has left, which is no failure.
    if (broken.signal.aborted || socket.destroyed) return;
    // An ordinary close would make a part of the data look complete.
    socket.resetAndDestroy();
    throw error;
  }
}
