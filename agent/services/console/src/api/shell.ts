// A shell in a guest, which continues through broken connections without a lost or repeated byte.

import type { Terminal } from "../xterm";
import { decode, encode } from "./bytes";
import { type Api, connect, isUnanswered, type Socket } from "./client";
import { sleep, vms } from "./cluster";

const ARGV = ["sh", "-c", "unset FORKYPIG_STEP; command -v bash >/dev/null && exec bash -l; exec sh -l"].map(encode);
const STEP = "(terminal)";
const ENV = ["TERM=xterm-256color", "LANG=C.UTF-8", `FORKYPIG_STEP=${STEP}`].map(encode);
const CHUNK = 32 << 10;
const SIGHUP = 1;
/** With pauses of a second, these last as long as a guest waits for its host's agent. */
const RECONNECTIONS = 120;

type Note = (text: string) => void;

/** Returns at the shell's end or at `stop`. Fails with the reason if the shell is lost. */
export async function runShell(screen: Terminal, vm: string, stop: AbortSignal, note: Note): Promise<void> {
  // With a key, the shell outlives its call, and waits until its output is confirmed. So it cannot flood the page.
  const key = encode(crypto.getRandomValues(new Uint8Array(16)));
  const size = (): Api["TerminalSize"] => ({ rows: screen.rows, columns: screen.cols });
  let socket: Socket<"GuestService/Exec"> | undefined;
  // `failures` is 0 once a call has been answered. The error of such a call is no refusal.
  let [isConnected, hasEnded, failures] = [true, false, 1];
  // `untaken` follows the first `taken` bytes of the input. The others are positions in the output.
  let untaken = new Uint8Array();
  let [taken, received, shown, confirmed] = [0, 0, 0, 0];

  const send = (bytes: Uint8Array): void => {
    for (let at = 0; at < bytes.length; at += CHUNK) socket?.send({ input: encode(bytes.subarray(at, at + CHUNK)) });
  };
  screen.onResize(() => socket?.send({ size: size() }));
  screen.onData((text) => {
    const bytes = new TextEncoder().encode(text);
    untaken = Uint8Array.from([...untaken, ...bytes]);
    if (isConnected) send(bytes);
  });

  // Without a connection, the guest ends the shell by itself after 30 s.
  const hangUp = (): void => {
    hasEnded = true;
    socket?.send({ signal: SIGHUP });
    socket?.close();
  };
  addEventListener("pagehide", hangUp, { signal: stop });
  stop.addEventListener("abort", hangUp);

  const receive = ({ output, inputTaken = String(taken), end }: Api["ExecResponse"]): void => {
    untaken = untaken.subarray(Number(inputTaken) - taken);
    taken = Number(inputTaken);
    // The first answer to a continuation says which input has arrived.
    if (!isConnected) {
      send(untaken);
      socket?.send({ size: size() });
      note("");
    }
    [isConnected, hasEnded, failures] = [true, hasEnded || !!end, 0];

    if (end?.notStarted) screen.write(end.notStarted);
    const bytes = decode(output);
    received += bytes.length;
    screen.write(bytes, () => {
      shown += bytes.length;
      if (shown - confirmed < CHUNK) return;
      confirmed = shown;
      socket?.send({ received: { output: String(shown) } });
    });
  };

  let first: Api["ExecRequest"] = { start: { vm, key, argv: ARGV, env: ENV, terminal: size(), input: true } };
  while (!hasEnded) {
    socket = connect("GuestService/Exec", first, receive);
    const error = await socket.ended.catch((error: Error) => error);
    if (hasEnded) return;
    if (failures > 0 && error && !isUnanswered(error)) throw error;
    if (++failures > RECONNECTIONS) return;

    isConnected = false;
    note("Reconnecting…");
    await sleep(1000);
    // A sleeping VM would wake up for the call.
    if (vms.peek().get(vm)?.state === "VM_STATE_SUSPENDED") return;
    confirmed = received;
    first = { continue: { vm, key, step: STEP, received: { output: String(received) } } };
  }
}
