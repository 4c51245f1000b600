// The panel of the selected VM or snapshot.

import { X } from "lucide-preact";
import type { VNode } from "preact";
import type { Api } from "../api/client";
import { snapshots, vms } from "../api/cluster";
import { isOperator, nameOf } from "../api/session";
import { hasClicked, href, parameter, route } from "../route";
import { snapshotName } from "../tree/forest";
import { Actions } from "../ui/action";
import { Empty, IconButton, State } from "../ui/parts";
import { snapshotActions, vmActions } from "./actions";
import { ConsoleLog } from "./console-log";
import { Diff } from "./diff";
import { Files } from "./files";
import { Connections, Ports } from "./network";
import { SnapshotOverview, VmOverview } from "./overview";
import { Reading } from "./reading";
import { ScreenTab } from "./screen";
import { Terminal } from "./terminal";
import { Timeline } from "./timeline";

/** These tabs run programs in the guest or in its forks. */
const ACTIVE = ["Terminal", "Files", "Ports", "Diff"];

const vmTabs = (vm: Api["Vm"]): Record<string, VNode> => ({
  Overview: <VmOverview vm={vm} />,
  ...(vm.screen && { Screen: <ScreenTab vm={vm} /> }),
  Terminal: <Terminal vm={vm} />,
  Console: <ConsoleLog vm={vm} />,
  Files: (
    <Reading key={`files${parameter("path")}`} vm={vm}>
      <Files vm={vm} path={parameter("path") || "/"} />
    </Reading>
  ),
  Ports: <Ports key={vm.state} vm={vm} />,
  Connections: <Connections vm={vm} />,
  Log: <Timeline source={nameOf(vm)} hasScreen={!!vm.screen} vm={vm} />,
  Diff: (
    <Reading key={comparison()} vm={vm} readsPaused>
      <Diff source={nameOf(vm)} />
    </Reading>
  ),
});

const snapshotTabs = (snapshot: Api["Snapshot"]): Record<string, VNode> => ({
  Overview: <SnapshotOverview snapshot={snapshot} />,
  Log: <Timeline source={`@${nameOf(snapshot)}`} hasScreen={!!snapshot.hasScreen} />,
  Diff: <Diff key={comparison()} source={`@${nameOf(snapshot)}`} />,
});

const comparison = (): string => `diff ${parameter("before")} ${parameter("path")}`;

export function Panel(): VNode {
  const { id } = route.value;
  const [vm, snapshot] = [vms.value.get(id), snapshots.value.get(id)];
  return (
    <section class="panel" aria-labelledby="selected">
      <header class="spread">
        <h2 id="selected">
          {snapshot ? `@${nameOf({ ...snapshot, name: snapshotName(snapshot) })}` : vm ? nameOf(vm) : "Not found"}
        </h2>
        <State of={(vm ?? snapshot)?.state} />
        <IconButton icon={X} label="Close the panel" onClick={() => location.assign(href("#/"))} />
      </header>
      {vm && (
        <>
          <Actions of={vmActions(vm)} />
          <Tabs of={vmTabs(vm)} />
        </>
      )}
      {snapshot && (
        <>
          <Actions of={snapshotActions(snapshot)} />
          <Tabs of={snapshotTabs(snapshot)} />
        </>
      )}
      {!vm && !snapshot && <Empty>It was deleted, or you may not see it.</Empty>}
    </section>
  );
}

function Tabs({ of }: { of: Record<string, VNode> }): VNode {
  const { page, id, tab } = route.value;
  const titles = Object.keys(of).filter((title) => isOperator() || !ACTIVE.includes(title));
  const current = titles.find((title) => title.toLowerCase() === tab) ?? "Overview";
  return (
    <>
      <nav class="tabs" aria-label="Views">
        {titles.map((title) => (
          <a
            key={title}
            href={href(`#/${page}/${id}/${title.toLowerCase()}`)}
            aria-current={title === current && "page"}
          >
            {title}
          </a>
        ))}
      </nav>
      <div class="view stack">
        {ACTIVE.includes(current) && !hasClicked.value ? (
          <Empty>
            This view runs a program in the guest. <button type="button">Continue</button>
          </Empty>
        ) : (
          of[current]
        )}
      </div>
    </>
  );
}
