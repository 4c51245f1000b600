// A VM's screen, live.

import type { VNode } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import type { Api } from "../api/client";
import { sleep } from "../api/cluster";
import { isOperator, nameOf } from "../api/session";
import { VncChannel } from "../api/vnc";
import { word } from "../format";
import type { Rfb } from "../novnc";
import { hasClicked } from "../route";
import { Command } from "../ui/parts";

/** A connection ends with the VM's process, so also at a reset or a move. */
const RECONNECT_MS = 1000;

export function ScreenTab({ vm }: { vm: Api["Vm"] }): VNode {
  const controls = isOperator() && hasClicked.value;
  const frame = useRef<HTMLDivElement>(null);
  const [viewer, setViewer] = useState<Rfb>();
  return (
    <>
      <div ref={frame} class="monitor">
        <LiveScreen vm={vm} controls={controls} onConnect={setViewer} />
      </div>
      <div class="actions">
        <span class="muted">{hint(controls)}</span>
        {controls && (
          <button type="button" onClick={() => viewer?.sendCtrlAltDel()}>
            Ctrl+Alt+Del
          </button>
        )}
        <button type="button" onClick={() => frame.current?.requestFullscreen()}>
          Full screen
        </button>
        <a href={`#/wall/${vm.id}`}>Screens of its forks</a>
      </div>
      <Command words={["vnc", nameOf(vm), ...(isOperator() ? [] : ["--view-only"])]} />
    </>
  );
}

function hint(controls: boolean): string {
  if (controls) return "Click the screen to type into it.";
  return isOperator() ? "Click to take control." : "Your role may only watch.";
}

interface LiveProps {
  vm: Api["Vm"];
  controls?: boolean;
  onConnect?: (viewer: Rfb) => void;
}

/** Shows the screen as large as its parent allows. It is connected only while it is in sight. */
export function LiveScreen({ vm, controls = false, onConnect }: LiveProps): VNode {
  const target = useRef<HTMLDivElement>(null);
  const [isInSight, setInSight] = useState(false);
  const [problem, setProblem] = useState("");
  const state = word(vm.state);
  const hasProcess = ["starting", "running", "paused"].includes(state);

  useEffect(() => {
    const observer = new IntersectionObserver((changes) => setInSight(changes.at(-1)?.isIntersecting ?? false));
    if (target.current) observer.observe(target.current);
    return () => observer.disconnect();
  }, []);

  useEffect(() => {
    if (!target.current || !hasProcess || !isInSight) return;
    const stop = new AbortController();
    const connected = (viewer: Rfb): void => {
      setProblem("");
      onConnect?.(viewer);
    };
    const failed = ({ message }: Error): void => setProblem(message);
    show(target.current, { vm: vm.id ?? "", controls, connected, failed }, stop.signal).catch(failed);
    return () => stop.abort();
  }, [vm.id, controls, hasProcess, isInSight]);

  const note = hasProcess ? problem : `It is ${state}.`;
  return (
    <div class="live" style={{ aspectRatio: `${vm.screen?.width} / ${vm.screen?.height}` }}>
      <div ref={target} role="img" aria-label={`Screen of ${vm.name}`} />
      {note && <p role="status">{note}</p>}
    </div>
  );
}

interface Viewing {
  vm: string;
  controls: boolean;
  connected(viewer: Rfb): void;
  failed(error: Error): void;
}

/** Keeps a viewer connected until `stop`. */
async function show(target: HTMLElement, viewing: Viewing, stop: AbortSignal): Promise<void> {
  const library = await import("../novnc");
  const method = viewing.controls ? "ScreenService/ControlScreen" : "ScreenService/WatchScreen";

  while (!stop.aborted) {
    const channel = new VncChannel(method, viewing.vm);
    const viewer = new library.Rfb(target, channel);
    viewer.viewOnly = !viewing.controls;
    viewer.scaleViewport = true;
    viewer.background = "none";
    viewer.addEventListener("connect", () => viewing.connected(viewer));

    stop.onabort = () => viewer.disconnect();
    await channel.ended.catch((error) => stop.aborted || viewing.failed(error));
    stop.onabort = null;
    await sleep(RECONNECT_MS);
  }
}
