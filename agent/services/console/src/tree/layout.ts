// Groups crowds of siblings, and gives each branch a position. Pure.

import { type HierarchyPointNode, hierarchy, tree } from "d3-hierarchy";
import type { Branch } from "./forest";

/** The size of a card, as in tree.css. */
export const [WIDTH, HEIGHT] = [212, 50];
/** More siblings than this are grouped. */
const CROWD = 12;
/** Of a crowd, this many newest siblings stay visible, and as many that have descendants. */
const KEPT = 4;

/** d3 lays a tree out downwards: `x` is a card's top, and `y` its left edge. */
export type Placed = HierarchyPointNode<Branch>;

function flattened(branches: Branch[]): Branch[] {
  const all = [...branches];
  for (const one of all) all.push(...one.children);
  return all;
}

function grouped(parent: Branch, open: string[], selected: string): Branch[] {
  const { children } = parent;
  if (children.length <= CROWD) return children;
  const group: Branch = {
    kind: "group",
    id: `${parent.id}-rest`,
    name: "Group again",
    state: "",
    detail: `${children.length} siblings`,
    text: "",
    children: [],
  };
  if (open.includes(group.id)) return [group, ...children];
  const hasSelected = (one: Branch): boolean => one.id === selected || one.children.some(hasSelected);
  const kept = new Set([
    ...children.slice(-KEPT),
    ...children.filter((one) => one.children.length > 0).slice(-KEPT),
    children.find(hasSelected),
  ]);
  const states = flattened(children.filter((one) => !kept.has(one))).map(({ state }) => state);
  const tally = [...new Set(states)].sort().map((state) => `${states.filter((one) => one === state).length} ${state}`);
  return [
    { ...group, name: `${states.length} more`, detail: tally.join(" · "), states },
    ...children.filter((one) => kept.has(one)),
  ];
}

/** Returns the cards in the order of reading. `open` has the ids of open groups. `selected` is never grouped. */
export function layout(children: Branch[], open: string[], selected: string): Placed[] {
  const top: Branch = { kind: "group", id: "all", name: "", state: "", detail: "", text: "", children };
  const arrange = tree<Branch>()
    .nodeSize([HEIGHT + 12, WIDTH + 56])
    .separation((one, other) => (one.parent === other.parent ? 1 : 1.3));
  const cards: Placed[] = [];
  arrange(hierarchy(top, (branch) => grouped(branch, open, selected))).eachBefore((card) => cards.push(card));
  return cards.slice(1);
}

/** Puts the cards below each other with an indent, for narrow screens. */
export function asOutline(cards: Placed[]): Placed[] {
  return cards.map((card, at) => Object.assign(card, { x: at * (HEIGHT + 12), y: card.depth * 32 }));
}
