// How a machine differs from its origin or another machine, or a step from the one before.

import type { VNode } from "preact";
import { useState } from "preact/hooks";
import { type Api, ApiError, stream } from "../api/client";
import { parameter, setParameter } from "../route";
import { Loaded, useLoad } from "../ui/load";
import { Command, Empty, State, Table } from "../ui/parts";

/** Reading stops after this many characters. */
const BUDGET = 5_000_000;

async function compare(
  request: Api["DiffRequest"],
  signal: AbortSignal,
): Promise<{ rows: Api["Difference"][]; isCut: boolean }> {
  const rows: Api["Difference"][] = [];
  let used = 0;
  for await (const { differences = [] } of stream("HistoryService/Diff", { ...request, patch: true }, { signal })) {
    rows.push(...differences);
    used += JSON.stringify(differences).length;
    if (used > BUDGET) break;
  }
  return { rows, isCut: used > BUDGET };
}

export function Diff({ source }: { source: string }): VNode {
  const before = parameter("before");
  const path = parameter("path");
  const [draft, setDraft] = useState({ before, path });
  return (
    <>
      <form
        class="spread"
        onSubmit={(event) => {
          event.preventDefault();
          setParameter("before", draft.before);
          setParameter("path", draft.path);
        }}
      >
        <input
          aria-label="VM or snapshot to compare with"
          placeholder="With a VM or @snapshot"
          value={draft.before}
          onInput={(event) => setDraft({ ...draft, before: event.currentTarget.value })}
        />
        <input
          aria-label="File or folder to compare"
          placeholder="Only a folder, such as /etc"
          value={draft.path}
          onInput={(event) => setDraft({ ...draft, path: event.currentTarget.value })}
        />
        <button type="submit" disabled={draft.before === before && draft.path === path}>
          Compare
        </button>
      </form>
      <Differences of={{ before, after: source, path }} earlier={before || "the origin"} />
      <Command words={["diff", before, source, path, "-p"].filter(Boolean)} />
    </>
  );
}

export function Differences({ of, earlier }: { of: Api["DiffRequest"]; earlier: string }): VNode {
  const compared = useLoad((signal) => compare(of, signal));
  if (!of.before && compared.error instanceof ApiError && compared.error.field === "before")
    return <Empty>It comes from no snapshot that you can see. Name a VM or a snapshot above to compare it with.</Empty>;
  return (
    <Loaded of={compared} note={`Comparing with ${earlier}, in two temporary forks`}>
      {({ rows, isCut }) => (
        <>
          {isCut && <p class="problem">There are more differences. Name a folder, or use the command.</p>}
          <Table
            label="Differences"
            rows={rows}
            empty={<Empty>Nothing differs from {earlier}.</Empty>}
            columns={{ [`Since ${earlier}`]: (one) => <Difference of={one} isOpen={rows.length <= 10} /> }}
          />
        </>
      )}
    </Loaded>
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
