// How a machine came about, and how it differs from its origin.

import type { VNode } from "preact";
import { useState } from "preact/hooks";
import { type Api, call, stream } from "../api/client";
import { size, time } from "../format";
import { href, setParameter } from "../route";
import { Loaded, useLoad } from "../ui/load";
import { Command, Empty, State, Table } from "../ui/parts";

export function Log({ source }: { source: string }): VNode {
  const history = useLoad((signal) => call("HistoryService/GetHistory", { source }, { signal }), 3000);
  return (
    <>
      <Loaded of={history}>
        {({ steps = [], image }) => (
          <ol class="steps">
            {steps.map((step, at) => (
              <li key={at}>
                {step.snapshot ? (
                  <a href={href(`#/snapshot/${step.snapshot}`)}>
                    {step.name ? `@${step.name}` : `State of ${step.vm ?? "a VM"}`}
                  </a>
                ) : (
                  `${step.name ?? "A step"} (before the import)`
                )}
                <p>{step.message}</p>
                <small class="muted">
                  {step.author} · {time(step.createdAt)} · added {size(step.addedBytes)}
                </small>
              </li>
            ))}
            <li>Image {image}</li>
          </ol>
        )}
      </Loaded>
      <Command words={["log", source]} />
    </>
  );
}

/** Reading stops after this many characters. */
const BUDGET = 5_000_000;

async function compare(
  after: string,
  path: string,
  signal: AbortSignal,
): Promise<{ rows: Api["Difference"][]; isCut: boolean }> {
  const rows: Api["Difference"][] = [];
  let used = 0;
  for await (const { differences = [] } of stream("HistoryService/Diff", { after, path, patch: true }, { signal })) {
    rows.push(...differences);
    used += JSON.stringify(differences).length;
    if (used > BUDGET) break;
  }
  return { rows, isCut: used > BUDGET };
}

export function Diff({ source, path }: { source: string; path: string }): VNode {
  const compared = useLoad((signal) => compare(source, path, signal));
  const [draft, setDraft] = useState(path);
  return (
    <>
      <form
        class="spread"
        onSubmit={(event) => {
          event.preventDefault();
          setParameter("path", draft);
        }}
      >
        <input
          aria-label="File or folder to compare"
          placeholder="Only a folder, such as /etc"
          value={draft}
          onInput={(event) => setDraft(event.currentTarget.value)}
        />
        <button type="submit" disabled={draft === path}>
          Compare
        </button>
      </form>
      <Loaded of={compared} note="Comparing with the origin, in two temporary forks">
        {({ rows, isCut }) => (
          <>
            {isCut && <p class="problem">There are more differences. Name a folder, or use the command.</p>}
            <Table
              label="Differences"
              rows={rows}
              empty={<Empty>Nothing differs from the origin.</Empty>}
              columns={{ "Since the origin": (one) => <Difference of={one} isOpen={rows.length <= 10} /> }}
            />
          </>
        )}
      </Loaded>
      <Command words={["diff", source, ...(path ? [path] : []), "-p"]} />
    </>
  );
}

const SHOWN_LINES = 2000;

function Difference({
  of: { change, kind, name, detail, patch },
  isOpen,
}: {
  of: Api["Difference"];
  isOpen: boolean;
}): VNode {
  const [open, setOpen] = useState(isOpen);
  const title = (
    <>
      <State of={change} /> <span class="muted">{kind}</span> <code>{name}</code> {detail}
    </>
  );
  if (!patch) return title;
  const lines = open ? patch.trimEnd().split("\n") : [];
  return (
    <details open={open} onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary>{title}</summary>
      <pre class="patch">
        {lines.slice(0, SHOWN_LINES).map((line, at) => (
          <span key={at} data-mark={line[0]}>
            {line}
          </span>
        ))}
        {lines.length > SHOWN_LINES && "The command shows the rest."}
      </pre>
    </details>
  );
}
