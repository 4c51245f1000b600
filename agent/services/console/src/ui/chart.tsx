// A value over time.

import type { VNode } from "preact";
import { useEffect, useRef } from "preact/hooks";
import uPlot from "uplot";

const HEIGHT = 56;

/** The scale goes from 0 to at least `least`. */
export function Chart({
  title,
  points,
  least,
  show,
}: {
  title: string;
  points: [number, number][];
  least: number;
  show: (value: number) => string;
}): VNode {
  const frame = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  useEffect(() => {
    const element = frame.current;
    if (!element) return;
    const hidden = { show: false };
    const made = new uPlot(
      {
        width: 0,
        height: HEIGHT,
        legend: hidden,
        cursor: hidden,
        axes: [hidden, hidden],
        padding: [2, 0, 2, 0],
        scales: { y: { range: (_plot, _min, max) => [0, Math.max(least, 1.2 * max)] } },
        series: [{}, { stroke: "#e64980", fill: "#e6498020", width: 2, points: hidden }],
      },
      [[], []],
      element,
    );
    plot.current = made;
    const observer = new ResizeObserver(() => made.setSize({ width: element.clientWidth, height: HEIGHT }));
    observer.observe(element);
    return () => {
      observer.disconnect();
      made.destroy();
    };
  }, [least]);
  useEffect(() => plot.current?.setData([points.map(([at]) => at), points.map(([, value]) => value)]), [points]);
  const last = points.at(-1);
  return (
    <figure class="card">
      <figcaption class="spread">
        <span class="muted">{title}</span>
        <strong>{last ? show(last[1]) : "–"}</strong>
      </figcaption>
      <div ref={frame} />
    </figure>
  );
}
