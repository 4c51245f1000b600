/**
 * The connection to a gateway: HTTP/2 inside one WebSocket, as the command line uses it. Most proxies cannot carry gRPC
 * itself.
 */

import type { ClientRequest, IncomingMessage } from "node:http";
import http2 from "node:http2";
import type { Socket } from "node:net";
import { text } from "node:stream/consumers";
import { HttpsProxyAgent } from "https-proxy-agent";
// This is the package `ws`. Under that name, Bun loads a module of its own, which has no socket.
import { createWebSocketStream, WebSocket } from "original-ws";
import { ForkyPigError } from "./errors.js";
import { proxyFor } from "./proxy.js";

const CONNECT_TIMEOUT_MS = 15_000;
/** Less than the minute after which most proxies close a silent connection. */
const PING_INTERVAL_MS = 20_000;
/** After this many intervals without a byte from the gateway, the connection counts as lost. */
const SILENT_INTERVALS = 4;
const STREAM_WINDOW = 1 << 20;
/** With a smaller window, a few streams that nobody reads would stop all others. */
const CONNECTION_WINDOW = 1 << 30;

/** Opens the streams of calls, and reconnects when necessary. It keeps the process alive only during a call. */
export class Connection {
  /** The gateway ignores this name. */
  readonly authority = "http://agent.forkypig";
  #session?: Promise<Session>;

  constructor(
    private readonly url: URL,
    private readonly key: string,
    private readonly authorities?: string,
  ) {}

  async request(
    method: string,
    path: string,
    headers: http2.OutgoingHttpHeaders,
    options: http2.ClientSessionRequestOptions,
  ): Promise<http2.ClientHttp2Stream> {
    const all = { ...headers, ":method": method, ":path": path, authorization: `Bearer ${this.key}` };
    return (await this.#open()).request(all, options);
  }

  /** Connect calls this. The session watches its socket instead. */
  notifyResponseByteRead(): void {}

  /** Calls that are under way continue. */
  async close(): Promise<void> {
    const session = await this.#session?.catch(() => undefined);
    session?.close();
  }

  async #open(): Promise<Session> {
    const known = this.#session;
    const session = await known?.catch(() => undefined);
    if (session?.isOpen) return session;

    // Another call may have reconnected meanwhile.
    if (!this.#session || this.#session === known)
      this.#session = dial(this.url, this.key, this.authority, this.authorities);
    return this.#session;
  }
}

class Session {
  readonly #http: http2.ClientHttp2Session;
  #calls = 0;

  constructor(
    webSocket: WebSocket,
    private readonly socket: Socket,
    authority: string,
  ) {
    const stream = createWebSocketStream(webSocket);
    this.#http = http2.connect(authority, {
      createConnection: () => stream,
      settings: { initialWindowSize: STREAM_WINDOW },
      // In MB. Node.js resets streams beyond its default of 10.
      maxSessionMemory: 4096,
    });
    this.#http.once("connect", () => this.#http.setLocalWindowSize(CONNECTION_WINDOW));
    // Each stream reports the error too.
    this.#http.on("error", () => {});

    const pings = this.#keepAlive();
    webSocket.once("close", () => this.#http.destroy(new Error("it was closed")));
    this.#http.once("close", () => {
      clearInterval(pings);
      webSocket.terminate();
    });
    socket.unref();
  }

  get isOpen(): boolean {
    return !this.#http.closed && !this.#http.destroyed;
  }

  request(headers: http2.OutgoingHttpHeaders, options: http2.ClientSessionRequestOptions): http2.ClientHttp2Stream {
    const stream = this.#http.request(headers, options);
    // Connect cancels a call with `close`, which first ends the requests in order. A program would take that for the end
    // of its input.
    stream.close = (_code, done) => {
      stream.once("close", () => done?.()).on("error", () => {});
      stream.destroy(new Error("the call was cancelled"));
    };

    // Bun reports a premature close for an answer that is complete before its reader starts.
    stream[Symbol.asyncIterator] = async function* () {
      try {
        yield* stream.iterator();
      } catch (error) {
        if (!stream.readableEnded || (error as NodeJS.ErrnoException).code !== "ERR_STREAM_PREMATURE_CLOSE")
          throw error;
      }
      return undefined;
    };

    if (this.#calls++ === 0) this.socket.ref();
    stream.once("close", () => {
      if (--this.#calls === 0) this.socket.unref();
    });
    return stream;
  }

  close(): void {
    this.#http.close();
  }

  #keepAlive(): NodeJS.Timeout {
    let received = 0;
    let silent = 0;
    const check = () => {
      silent = this.socket.bytesRead === received ? silent + 1 : 0;
      received = this.socket.bytesRead;
      if (silent >= SILENT_INTERVALS) this.#http.destroy(new Error("the gateway does not answer"));
      else if (!this.#http.destroyed) this.#http.ping(() => {});
    };
    return setInterval(check, PING_INTERVAL_MS).unref();
  }
}

async function dial(url: URL, key: string, authority: string, authorities?: string): Promise<Session> {
  const proxy = proxyFor(url);
  if (proxy && !(/^https?:/i.test(proxy) && URL.canParse(proxy) && !/%(?![\da-f]{2})/i.test(proxy))) {
    const form = "http://USER:PASSWORD@HOST:PORT, with %25 for a percent sign";
    throw new ForkyPigError(`the proxy in HTTPS_PROXY or ALL_PROXY must look like ${form}`, "NOT_SUPPORTED");
  }

  // The limit also covers the proxy, unlike the WebSocket's own.
  const late = new AbortController();
  const webSocket = new WebSocket(`${url.href.replace(/\/+$/, "")}/grpc`, "forkypig.v1", {
    agent: proxy ? new HttpsProxyAgent(proxy, { signal: late.signal }) : undefined,
    headers: { authorization: `Bearer ${key}` },
    ca: authorities,
    perMessageDeflate: false,
  });

  const timer = setTimeout(() => late.abort(), CONNECT_TIMEOUT_MS);

  const opened = new Promise<Session>((resolve, reject) => {
    late.signal.addEventListener("abort", () => {
      reject(unreachable(url, new Error(proxy ? "no answer from it or from the proxy" : "no answer")));
      webSocket.terminate();
    });
    webSocket.on("error", (cause: NodeJS.ErrnoException) => reject(unreachable(url, cause)));
    webSocket.once("unexpected-response", async (_: ClientRequest, answer: IncomingMessage) => {
      reject(await refusal(url, answer));
      webSocket.terminate();
    });
    // The gateway's first message may follow in the same tick.
    webSocket.once("upgrade", ({ socket }: IncomingMessage) => {
      webSocket.once("open", () => resolve(new Session(webSocket, socket, authority)));
    });
  });
  return opened.finally(() => clearTimeout(timer));
}

function unreachable(url: URL, cause: NodeJS.ErrnoException): ForkyPigError {
  const problem = `cannot connect to the gateway ${url}: ${cause.message || cause.code}`;
  if (!/CERT|SIGNATURE|ISSUER/.test(cause.code ?? "")) return new ForkyPigError(problem, "UNAVAILABLE", { cause });
  return new ForkyPigError(`${problem}; name a private authority in NODE_EXTRA_CA_CERTS`, "UNAUTHENTICATED", { cause });
}

/** Explains an answer of the gateway, or of a proxy before it. */
async function refusal(url: URL, answer: IncomingMessage): Promise<ForkyPigError> {
  const status = answer.statusCode ?? 0;
  const problem = `the gateway ${url} answered ${status}`;
  if (status >= 500 || status === 429) return new ForkyPigError(problem, "UNAVAILABLE");
  if (status === 407)
    return new ForkyPigError(`${problem}: write the proxy's login into HTTPS_PROXY`, "UNAUTHENTICATED");
  if (status === 401) {
    const body = text(answer).then((json) => String(JSON.parse(json).message));
    return new ForkyPigError(await body.catch(() => problem), "UNAUTHENTICATED");
  }

  const hint = [400, 403, 426].includes(status)
    ? "each proxy on the way must pass WebSockets, with the headers Upgrade and Connection"
    : "check that this is the address of a gateway, of version 0.7 or newer";
  return new ForkyPigError(`${problem}: ${hint}`, "NOT_SUPPORTED");
}
