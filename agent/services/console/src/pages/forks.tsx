// The start page: the live tree, and the panel of the selected VM or snapshot.

import { computed, signal } from "@preact/signals";
import type { VNode } from "preact";
import { useEffect, useRef } from "preact/hooks";
import { hosts, snapshots, vms } from "../api/cluster";
import { isOperator, session } from "../api/session";
import { count, word } from "../format";
import { Panel } from "../machine/panel";
import { href, parameter, route, setParameter } from "../route";
import { Canvas } from "../tree/canvas";
import { type Branch, forest, search } from "../tree/forest";
import { asOutline, layout } from "../tree/layout";
import { Empty } from "../ui/parts";

const trees = computed(() => forest(vms.value, snapshots.value, session.value.owner));

const narrow = matchMedia("(width < 640px)");
const isNarrow = signal(narrow.matches);
narrow.onchange = () => {
  isNarrow.value = narrow.matches;
};

export function Forks(): VNode {
  const { id, path } = route.value;
  const query = parameter("q");
  const open = parameter("open").split(" ").filter(Boolean);
  const cards = layout(search(trees.value, query), open, id);
  const link = ({ kind, id }: Branch): string => {
    if (kind !== "group") return href(`#/${kind}/${id}`);
    return href(path, { open: (open.includes(id) ? open.filter((one) => one !== id) : [...open, id]).join(" ") });
  };
  return (
    <>
      <div class="stage">
        <Toolbar />
        {cards.length > 0 ? (
          <Canvas query={query} cards={isNarrow.value ? asOutline(cards) : cards} selected={id} link={link} />
        ) : (
          <Nothing query={query} />
        )}
      </div>
      {id && <Panel key={id} />}
    </>
  );
}

function Nothing({ query }: { query: string }): VNode {
  if (query) return <Empty>No name, id, host, state, label or metadata matches “{query}”.</Empty>;
  if (!isOperator()) return <Empty>There are no VMs that you may see. Ask their owner to share one.</Empty>;
  return (
    <Empty command="vm create web --image tiny --wait">
      There are no VMs yet. <a href="#/images">Start one from an image</a>, then fork it here.
    </Empty>
  );
}

function Toolbar(): VNode {
  const input = useRef<HTMLInputElement>(null);
  useEffect(() => {
    const onKey = (event: KeyboardEvent): void => {
      if (event.key !== "/" || (event.target as Element).closest("input, textarea, dialog")) return;
      event.preventDefault();
      input.current?.focus();
    };
    addEventListener("keydown", onKey);
    return () => removeEventListener("keydown", onKey);
  }, []);
  return (
    <div class="toolbar">
      <input
        ref={input}
        type="search"
        aria-label="Search"
        aria-keyshortcuts="/"
        placeholder="Search name, id, label or metadata"
        value={parameter("q")}
        onInput={(event) => setParameter("q", event.currentTarget.value)}
      />
      {hosts.value.slice(0, 8).map(({ name = "", state }) => (
        <button
          key={name}
          type="button"
          class="state"
          data-state={word(state)}
          title={word(state)}
          aria-pressed={parameter("q") === name}
          onClick={() => setParameter("q", parameter("q") === name ? "" : name)}
        >
          {name}
        </button>
      ))}
      <span class="total muted" role="status">
        {count(vms.value.size, "VM")}
      </span>
    </div>
  );
}
