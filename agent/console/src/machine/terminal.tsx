// A shell in the guest.

import { signal } from "@preact/signals";
import type { VNode } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { decode, encode } from "../api/bytes";
import { type Api, connect, type Socket } from "../api/client";
import { nameOf } from "../api/session";
import { Command, Problem } from "../ui/parts";
import type { Terminal as Screen } from "../xterm";

const SHELL = "command -v bash >/dev/null && exec bash -l; exec sh -l";
const CHUNK = 32 << 10;
const SIGHUP = 1;

/** Off by default, because in this mode the library ignores text from on-screen keyboards. */
const isReadAloud = signal(false);

export function Terminal({ vm }: { vm: Api["Vm"] }): VNode {
  const [attempt, setAttempt] = useState(0);
  return (
    <>
      <Shell key={attempt} vm={vm.id ?? ""} />
      <div class="actions">
        <span class="muted">Shift+Tab leaves the terminal.</span>
        <button
          type="button"
          aria-pressed={isReadAloud.value}
          onClick={() => {
            isReadAloud.value = !isReadAloud.value;
          }}
        >
          Screen reader
        </button>
        <button type="button" onClick={() => setAttempt(attempt + 1)}>
          New shell
        </button>
      </div>
      <Command words={["exec", nameOf(vm), "-it", "--", "sh"]} />
    </>
  );
}

function Shell({ vm }: { vm: string }): VNode {
  const frame = useRef<HTMLDivElement>(null);
  const [error, setError] = useState<Error>();
  useEffect(() => {
    const stop = new AbortController();
    if (frame.current) open(frame.current, vm, stop.signal).catch(setError);
    return () => stop.abort();
  }, [vm]);
  return (
    <>
      <Problem error={error} />
      <div class="screen">
        <div ref={frame} />
      </div>
    </>
  );
}

async function open(element: HTMLElement, vm: string, stop: AbortSignal): Promise<void> {
  const library = await import("../xterm");
  if (stop.aborted) return;
  const screen = new library.Terminal({
    fontFamily: getComputedStyle(element).fontFamily,
    fontSize: 13,

    minimumContrastRatio: 4.5,
    theme: { background: "#111114" },
  });
  const fitter = new library.FitAddon();
  screen.loadAddon(fitter);
  // Output stays text: this sequence would make a hyperlink.
  screen.parser.registerOscHandler(8, () => true);
  screen.attachCustomKeyEventHandler(({ key, shiftKey }) => !(shiftKey && key === "Tab"));
  screen.open(element);
  fitter.fit();
  screen.focus();
  const observer = new ResizeObserver(() => fitter.fit());
  observer.observe(element);
  const shell = attach(screen, vm);
  const unsubscribe = isReadAloud.subscribe((isOn) => {
    screen.options.screenReaderMode = isOn;
  });
  stop.onabort = () => {
    unsubscribe();
    shell.send({ signal: SIGHUP });
    shell.close();
    observer.disconnect();
    screen.dispose();
  };
  await shell.ended;
}

/** With a key, the program waits until its output is confirmed. So a guest cannot flood the page. */
function attach(screen: Screen, vm: string): Socket<"GuestService/Exec"> {
  const size = (): Api["TerminalSize"] => ({ rows: screen.rows, columns: screen.cols });
  const key = encode(crypto.getRandomValues(new Uint8Array(16)));
  const start = {
    vm,
    key,
    argv: ["sh", "-c", SHELL].map(encode),
    env: ["TERM=xterm-256color", "LANG=C.UTF-8"].map(encode),
    terminal: size(),
    input: true,
  };
  let [shown, confirmed] = [0, 0];
  const shell = connect("GuestService/Exec", { start }, ({ output, end }) => {
    if (end) screen.write(`\r\n[${end.notStarted ?? "The shell has ended."}]`);
    if (!output) return;
    const bytes = decode(output);
    screen.write(bytes, () => {
      shown += bytes.length;
      if (shown - confirmed < CHUNK) return;
      confirmed = shown;
      shell.send({ received: { output: String(shown) } });
    });
  });
  screen.onResize(() => shell.send({ size: size() }));
  screen.onData((text) => {
    const bytes = new TextEncoder().encode(text);
    for (let at = 0; at < bytes.length; at += CHUNK) shell.send({ input: encode(bytes.subarray(at, at + CHUNK)) });
  });
  return shell;
}
