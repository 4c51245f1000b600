// Draws the cards that are in view. For keyboards and screen readers, they are a tree widget.

import { Camera, Layers, Maximize, Minus, Plus } from "lucide-preact";
import type { VNode } from "preact";
import { useRef, useState } from "preact/hooks";
import { IconButton } from "../ui/parts";
import { useCamera } from "./camera";
import type { Branch } from "./forest";
import { HEIGHT, type Placed, WIDTH } from "./layout";

const ZOOM_STEP = 1.3;

export function Canvas({
  query,
  cards,
  selected,
  link,
}: {
  query: string;
  cards: Placed[];
  selected: string;
  link: (branch: Branch) => string;
}): VNode {
  const frame = useRef<HTMLDivElement>(null);
  const [focusId, setFocusId] = useState(selected);
  const at = Math.max(
    0,
    cards.findIndex(({ data }) => data.id === focusId),
  );
  const focus = cards[at];
  const { view, sees, zoomBy, fit } = useCamera(frame, query, cards, focus);
  const visible = cards.filter((card) => card === focus || sees(card));
  const lineage = cards.find(({ data }) => data.id === selected)?.ancestors() ?? [];

  const onKeyDown = (event: KeyboardEvent): void => {
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    const targets: Record<string, Placed | null | undefined> = {
      ArrowUp: cards[at - 1],
      ArrowDown: cards[at + 1],
      ArrowLeft: focus?.parent,
      ArrowRight: focus?.children?.[0],
      Home: cards[0],
      End: cards.at(-1),
    };
    const target = targets[event.key];
    if (target?.depth) {
      setFocusId(target.data.id);
      if (!sees(target, -HEIGHT)) fit();
    } else if (event.key === "Enter" && focus) location.hash = link(focus.data);
    else if (event.key === "+") zoomBy(ZOOM_STEP);
    else if (event.key === "-") zoomBy(1 / ZOOM_STEP);
    else return;
    event.preventDefault();
  };
  const pick = ({ id, kind }: Branch): void => {
    setFocusId(id);
    frame.current?.focus();
    if (kind === "group") fit();
  };

  return (
    <>
      <div
        ref={frame}
        class="canvas"
        role="tree"
        aria-label="VMs and snapshots"
        aria-activedescendant={focus?.data.id}
        tabIndex={0}
        onKeyDown={onKeyDown}
      >
        <div class="world" style={{ transform: `translate(${view.x}px, ${view.y}px) scale(${view.k})` }}>
          <svg class="edges" aria-hidden="true">
            <path d={edges(visible.flatMap((card) => [card, card.children?.[0], card.children?.at(-1)]))} />
            <path class="lineage" d={edges(lineage)} />
          </svg>
          {visible.map((card) => (
            <a
              key={card.data.id}
              id={card.data.id}
              href={link(card.data)}
              class={`branch ${card.data.kind}${card === focus ? " focus" : ""}`}
              style={{ left: `${card.y}px`, top: `${card.x}px` }}
              role="treeitem"
              tabIndex={-1}
              aria-level={card.depth}
              aria-setsize={card.parent?.children?.length}
              aria-posinset={(card.parent?.children?.indexOf(card) ?? 0) + 1}
              aria-selected={card.data.id === selected}
              data-state={card.data.state}
              title={card.data.name}
              onClick={() => pick(card.data)}
            >
              <Card branch={card.data} />
            </a>
          ))}
        </div>
      </div>
      <div class="zoom">
        <IconButton icon={Plus} label="Zoom in" onClick={() => zoomBy(ZOOM_STEP)} />
        <IconButton icon={Minus} label="Zoom out" onClick={() => zoomBy(1 / ZOOM_STEP)} />
        <IconButton icon={Maximize} label="Fit the tree" onClick={fit} />
      </div>
    </>
  );
}

/** Siblings differ at the end of their names, so a long name loses its middle. */
function Name({ name }: { name: string }): VNode {
  if (name.length <= 12) return <strong>{name}</strong>;
  return (
    <strong class="long">
      <span class="start">{name.slice(0, -6)}</span>
      {name.slice(-6)}
    </strong>
  );
}

function Card({ branch: { kind, name, detail, took, states } }: { branch: Branch }): VNode {
  return (
    <>
      {{ vm: <span class="state" />, snapshot: <Camera />, group: <Layers /> }[kind]}
      <Name name={name} />
      {took && (
        <span class="took" title="Time until the fork ran">
          {took}
        </span>
      )}
      <small>{detail}</small>
      {states && (
        <span class="shares">
          {[...new Set(states)].sort().map((state) => (
            <span key={state} data-state={state} style={{ flexGrow: states.filter((one) => one === state).length }} />
          ))}
        </span>
      )}
    </>
  );
}

/** The lines from cards to their parents. Siblings share one vertical line. */
function edges(cards: (Placed | undefined)[]): string {
  return cards
    .map((card) => {
      if (!card?.parent?.depth) return "";
      const [left, from, to] = [card.parent.y + WIDTH, card.parent.x + HEIGHT / 2, card.x + HEIGHT / 2];
      if (card.y < left) return `M${card.parent.y + 18} ${from}V${to}H${card.y}`;
      const radius = Math.min(10, Math.abs(to - from) / 2);
      const turn = Math.sign(to - from) * radius;
      return `M${left} ${from}H${(left + card.y) / 2 - radius}q${radius} 0 ${radius} ${turn}V${to - turn}q0 ${turn} ${radius} ${turn}H${card.y}`;
    })
    .join("");
}
