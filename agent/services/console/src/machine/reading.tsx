// A view that reads a guest once, and says when.

import { type ComponentChildren, Fragment, type VNode } from "preact";
import { useMemo, useState } from "preact/hooks";
import type { Api } from "../api/client";
import { time, word } from "../format";
import { Empty } from "../ui/parts";

type Props = { vm: Api["Vm"]; readsPaused?: boolean; children: ComponentChildren };

/** Reads again when the VM has booted, or was reset or resumed. Leaves a suspended VM alone, which a call could wake. */
export function Reading({ vm, readsPaused, children }: Props): VNode {
  const state = word(vm.state);
  const [refreshes, setRefreshes] = useState(0);
  const version = [vm.generation, vm.restarts, vm.state, refreshes].join();
  const readAt = useMemo(() => new Date().toISOString(), [version]);
  if (state !== "running" && !(readsPaused && state === "paused")) return <Empty>The VM is {state}.</Empty>;
  return (
    <>
      <div class="spread">
        <span class="muted">As of {time(readAt)}</span>
        <button type="button" onClick={() => setRefreshes(refreshes + 1)}>
          Refresh
        </button>
      </div>
      <Fragment key={version}>{children}</Fragment>
    </>
  );
}
