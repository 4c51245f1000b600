// Loads what a view shows, for as long as it is shown.

import type { ComponentChildren, VNode } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { sleep } from "../api/cluster";
import { Problem } from "./parts";

export interface Loading<T> {
  value?: T;
  error?: Error;
}

/** Calls `read` once, or with pauses of `everyMs`. A view that needs another object must get another `key`. */
export function useLoad<T>(read: (signal: AbortSignal, previous?: T) => Promise<T>, everyMs = 0): Loading<T> {
  const [state, setState] = useState<Loading<T>>({});
  const first = useRef(read);
  useEffect(() => {
    const stop = new AbortController();
    (async () => {
      let value: T | undefined;
      do {
        try {
          if (!(value && document.hidden)) value = await first.current(stop.signal, value);
          setState({ value });
        } catch (error) {
          setState({ value, error: error as Error });
        }
        await sleep(everyMs);
      } while (everyMs && !stop.signal.aborted);
    })();
    return () => stop.abort();
  }, [everyMs]);
  return state;
}

export function Loaded<T>({
  of,
  note = "Loading",
  children,
}: {
  of: Loading<T>;
  note?: string;
  children: (value: T) => ComponentChildren;
}): VNode {
  return (
    <>
      <Problem error={of.error} />
      {of.value === undefined
        ? !of.error && (
            <p class="busy" role="status">
              {note}…
            </p>
          )
        : children(of.value)}
    </>
  );
}
