// The steps that led to a machine. The chosen one shows what it has changed, and its screen.

import type { VNode } from "preact";
import { useRef, useState } from "preact/hooks";
import { type Api, call } from "../api/client";
import { snapshots, TEMPORARY } from "../api/cluster";
import { isOperator } from "../api/session";
import { size, time } from "../format";
import { href } from "../route";
import { Actions } from "../ui/action";
import { Loaded, useLoad } from "../ui/load";
import { Command } from "../ui/parts";
import { stepActions, timelineActions } from "./actions";
import { Differences } from "./diff";

type Step = Api["HistoryStep"];

interface Machine {
  /** The VM that an undo changes. */
  vm?: Api["Vm"];
  hasScreen: boolean;
}

export function Timeline({ source, ...machine }: { source: string } & Machine): VNode {
  const history = useLoad((signal) => call("HistoryService/GetHistory", { source }, { signal }), 2000);
  // Not in the address: choosing a step runs forks, which a link from elsewhere must not do.
  const [chosen, choose] = useState("");
  return (
    <>
      <Loaded of={history}>
        {({ steps = [], image, ...settings }) => (
          <>
            {machine.vm && <Settings vm={machine.vm} of={settings} />}
            <ol class="steps">
              {steps.map((step, at) => (
                <li key={step.snapshot ?? at} class={step.gap ? "gap" : undefined}>
                  <button
                    type="button"
                    disabled={!step.snapshot || !!step.gap || !isOperator()}
                    aria-expanded={step.snapshot === chosen}
                    onClick={() => choose(step.snapshot === chosen ? "" : (step.snapshot ?? ""))}
                  >
                    <Summary step={step} />
                  </button>
                  {step.snapshot === chosen && <Details step={step} steps={steps} {...machine} />}
                </li>
              ))}
              <li>
                <p class="muted">Image {image}</p>
              </li>
            </ol>
          </>
        )}
      </Loaded>
      <Command words={["log", source]} />
    </>
  );
}

function Settings({ vm, of }: { vm: Api["Vm"]; of: Api["History"] }): VNode {
  return (
    <div class="spread">
      <span class="muted">
        {of.checkpoints
          ? `Checkpoints use ${size(of.checkpointBytes)} of ${size(of.checkpoints.maxBytes)}.`
          : "With checkpoints, each command appears here."}
      </span>
      <Actions of={timelineActions(vm, of)} />
    </div>
  );
}

function Summary({ step }: { step: Step }): VNode {
  const facts = [
    step.command && step.name && `@${step.name}`,
    step.message,
    !step.command && step.author,
    time(step.createdAt),
    step.gap ? `no checkpoint: ${step.gap}` : `added ${size(step.addedBytes)}`,
  ];
  return (
    <>
      <code class="muted">{step.back !== undefined && `~${step.back}`}</code>
      {step.command ? <code>{step.command}</code> : <span>{title(step)}</span>}
      <span class="exit">{!!step.exitCode && `exit ${step.exitCode}`}</span>
      <small class="muted">{facts.filter(Boolean).join(" · ")}</small>
    </>
  );
}

function title({ snapshot, name, vm, gap }: Step): string {
  if (!snapshot) return gap ? "…" : `${name ?? "A step"} (before the import)`;
  return name ? `@${name}` : `State of ${vm ?? "a VM"}`;
}

function Details({ step, steps, vm, hasScreen }: { step: Step; steps: Step[] } & Machine): VNode {
  const earlier = steps.slice(steps.indexOf(step) + 1).find((one) => one.snapshot && one.reference);
  const source = `@${step.snapshot}`;
  return (
    <div class="stack">
      <div class="spread">
        <Actions of={stepActions(step, steps, vm)} />
        {snapshots.value.has(step.snapshot ?? "") && (
          <a href={href(`#/snapshot/${step.snapshot}`)}>Open the snapshot</a>
        )}
      </div>
      {hasScreen && <Picture source={source} />}
      {earlier && <Differences of={{ after: source }} earlier={`~${earlier.back}`} />}
    </div>
  );
}

function Picture({ source }: { source: string }): VNode {
  const canvas = useRef<HTMLCanvasElement>(null);
  const drawn = useLoad(async () => {
    const picture = await screenshot(source);
    Object.assign(canvas.current ?? {}, { width: picture.width, height: picture.height });
    canvas.current?.getContext("2d")?.drawImage(picture, 0, 0);
    return true;
  });
  return (
    <div>
      <Loaded of={drawn} note="Reading the screen">
        {() => null}
      </Loaded>
      <div role="img" aria-label="Screen after this step" hidden={!drawn.value}>
        <canvas ref={canvas} />
      </div>
    </div>
  );
}

/** A snapshot has its screen in its memory, so a fork can show it without running. */
async function screenshot(source: string): Promise<ImageBitmap> {
  const settings = { [TEMPORARY]: "diff" };
  const name = `fpscreen-${crypto.randomUUID()}`;
  const request = { source, name, settings, count: 1, paused: true, noVolumes: true, keep: { ttlMs: "120000" } };
  const [fork = {}] = (await call("VmService/Fork", request)).children ?? [];
  try {
    if (fork.error) throw new Error(fork.error);
    const { png = "" } = await call("ScreenService/Screenshot", { vm: fork.id });
    return await createImageBitmap(new Blob([Uint8Array.from(atob(png), (byte) => byte.charCodeAt(0))]));
  } finally {
    await call("VmService/DeleteVm", { vm: fork.id, force: true });
  }
}
