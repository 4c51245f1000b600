// Which part of the tree is visible. The camera follows the tree until the user moves it.

import { select } from "d3-selection";
import { ZoomTransform, zoom } from "d3-zoom";
import type { RefObject } from "preact";
import { useLayoutEffect, useState } from "preact/hooks";
import { HEIGHT, type Placed, WIDTH } from "./layout";

const MARGIN = 40;
const SCALES: [number, number] = [0.25, 2];
/** Below this scale, names are hard to read. */
const READABLE = 0.7;

export interface Camera {
  view: ZoomTransform;
  /** True if the card reaches into the view, or with `pad` near it. */
  sees(card: Placed, pad?: number): boolean;
  zoomBy(factor: number): void;
  fit(): void;
}

/** If the tree does not fit, `focus` stays in view. Another `query` makes the camera follow again. */
export function useCamera(
  frame: RefObject<HTMLDivElement | null>,
  query: string,
  cards: Placed[],
  focus?: Placed,
): Camera {
  const [[width, height], setSize] = useState([0, 0]);
  const [moved, setMoved] = useState<ZoomTransform>();
  const [gestures] = useState(() =>
    zoom<HTMLDivElement, unknown>()
      .scaleExtent(SCALES)
      .clickDistance(4)
      .on("zoom", ({ transform }) => setMoved(transform)),
  );
  useLayoutEffect(() => {
    const element = frame.current;
    if (!element) return;
    select(element).call(gestures).on("dblclick.zoom", null);
    const observer = new ResizeObserver(() => setSize([element.clientWidth, element.clientHeight]));
    observer.observe(element);
    return () => observer.disconnect();
  }, [frame, gestures]);

  const [shownQuery, setShownQuery] = useState(query);
  if (query !== shownQuery) {
    setShownQuery(query);
    setMoved(undefined);
  }
  const view = moved ?? fitted(cards, width, height, focus);
  // The next gesture starts from the transform that d3 keeps in the element.
  select(frame.current).property("__zoom", view);
  return {
    view,
    sees(card, pad = 0) {
      const [left, top] = view.apply([card.y, card.x]);
      return left + WIDTH * view.k > -pad && left < width + pad && top + HEIGHT * view.k > -pad && top < height + pad;
    },
    zoomBy: (factor) => frame.current && gestures.scaleBy(select(frame.current), factor),
    fit: () => setMoved(undefined),
  };
}

function fitted(cards: Placed[], width: number, height: number, focus?: Placed): ZoomTransform {
  const axis = (name: "x" | "y", card: number, room: number) => {
    const all = cards.map((one) => one[name]);
    const [from, to] = [Math.min(...all) - MARGIN, Math.max(...all) + card + MARGIN];
    const offset = (scale: number): number => {
      if ((to - from) * scale <= room) return (room - (from + to) * scale) / 2;
      const centred = room / 2 - ((focus?.[name] ?? from) + card / 2) * scale;
      return Math.min(-from * scale, Math.max(room - to * scale, centred));
    };
    return { scale: room / (to - from), offset };
  };
  const [across, down] = [axis("y", WIDTH, width), axis("x", HEIGHT, height)];
  const scale = Math.max(READABLE, Math.min(1, across.scale, down.scale));
  return new ZoomTransform(scale, Math.round(across.offset(scale)), Math.round(down.offset(scale)));
}
