// A shell in the guest.

import { signal } from "@preact/signals";
import type { VNode } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import type { Api } from "../api/client";
import { nameOf } from "../api/session";
import { runShell } from "../api/shell";
import { word } from "../format";
import { Command, Empty, Problem } from "../ui/parts";

/** Off by default, because in this mode the library ignores text from on-screen keyboards. */
const isReadAloud = signal(false);

export function Terminal({ vm }: { vm: Api["Vm"] }): VNode {
  const isRunning = vm.state === "VM_STATE_RUNNING";
  const [attempt, setAttempt] = useState(0);
  // With checkpoints, a shell is a step, which merely opening this view must not add.
  if (attempt === 0 && isRunning && !vm.checkpoints) setAttempt(1);
  return (
    <>
      {!isRunning && <Problem error={new Error(`The VM is ${word(vm.state)}.`)} />}
      {attempt > 0 && <Screen key={attempt} vm={vm.id ?? ""} />}
      {attempt === 0 && isRunning && <Empty>Press “New shell” to begin. The shell is one step in the VM's log.</Empty>}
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
        <button type="button" disabled={!isRunning} onClick={() => setAttempt(attempt + 1)}>
          New shell
        </button>
      </div>
      <Command words={["exec", nameOf(vm), "-it", "--", "sh"]} />
    </>
  );
}

function Screen({ vm }: { vm: string }): VNode {
  const frame = useRef<HTMLDivElement>(null);
  const [error, setError] = useState<Error>();
  useEffect(() => {
    const stop = new AbortController();
    const note = (text: string): void => setError(text ? new Error(text) : undefined);
    if (frame.current) open(frame.current, vm, stop.signal, note).catch(setError);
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

async function open(element: HTMLElement, vm: string, stop: AbortSignal, note: (text: string) => void): Promise<void> {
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
  const unsubscribe = isReadAloud.subscribe((isOn) => {
    screen.options.screenReaderMode = isOn;
  });
  stop.onabort = () => {
    unsubscribe();
    observer.disconnect();
    screen.dispose();
  };

  const reason = await runShell(screen, vm, stop, note).catch(({ message }: Error) => `: ${message}`);
  if (stop.aborted) return;
  // Hides the cursor.
  screen.write("\x1b[?25l");
  note(`The shell has ended${reason ?? "."}`);
}
