// Operations and detached maps, with their progress.

import type { VNode } from "preact";
import { decodeText } from "../api/bytes";
import { type Api, call, list } from "../api/client";
import { snapshots, vms } from "../api/cluster";
import { mayChange, nameOf } from "../api/session";
import { duration, size, time, word } from "../format";
import { type Action, Actions } from "../ui/action";
import { Loaded, useLoad } from "../ui/load";
import { Bar, Empty, Section, State, Table } from "../ui/parts";

function sourceName({ source = "" }: { source?: string }): string {
  const snapshot = snapshots.value.get(source);
  const named = vms.value.get(source) ?? (snapshot?.name ? snapshot : vms.value.get(snapshot?.vm ?? ""));
  return named ? nameOf(named) : source;
}

export function Operations(): VNode {
  const operations = useLoad(
    (signal) => list("OperationService/ListOperations", {}, (part) => part.operations, signal),
    1000,
  );
  const maps = useLoad((signal) => list("MapService/ListMaps", {}, (part) => part.maps, signal), 1000);
  return (
    <>
      <Section title="Maps">
        <Loaded of={maps}>
          {(rows) => (
            <Table
              label="Maps"
              rows={rows}
              empty={
                <Empty command="map web -n 20 --detach -- hostname">
                  A map runs a program in many forks. Detached maps appear here.
                </Empty>
              }
              columns={{
                Program: ({ argv }) => <code>{argv?.map(decodeText).join(" ")}</code>,
                Source: sourceName,
                State: ({ state, reason, waitsFor }) => (
                  <>
                    <State of={state} /> {reason ?? waitsFor}
                  </>
                ),
                Progress: ({ done, count }) => <Bar value={done} max={count} />,
                Failed: ({ failed = 0 }) => failed,
                Begun: ({ createdAt }) => time(createdAt),
                Actions: (map) => <Actions of={[!map.endedAt && mayChange(map) && cancelMap(map)]} />,
              }}
            />
          )}
        </Loaded>
      </Section>
      <Section title="Forks, snapshots and moves">
        <Loaded of={operations}>
          {(rows) => (
            <Table
              label="Operations"
              rows={rows}
              empty={<Empty command="fork web -n 3">Fork a VM, and its progress appears here.</Empty>}
              columns={{
                Kind: ({ kind, purpose }) => <strong>{purpose ?? word(kind)}</strong>,
                Source: sourceName,
                State: ({ state, error }) => (
                  <>
                    <State of={state} /> {error}
                  </>
                ),
                Progress: ({ done, total, transfers }) => (
                  <>
                    <Bar value={done} max={total} />
                    {transfers?.map((one) => (
                      <Bar
                        key={one.node}
                        value={Number(one.doneBytes ?? 0)}
                        max={Number(one.totalBytes ?? 0)}
                        show={size}
                      />
                    ))}
                  </>
                ),
                Took: ({ createdAt = "", endedAt }) => endedAt && duration(Date.parse(endedAt) - Date.parse(createdAt)),
                Begun: ({ createdAt }) => time(createdAt),
                Actions: (one) => <Actions of={[!one.endedAt && mayChange(one) && cancelOperation(one)]} />,
              }}
            />
          )}
        </Loaded>
      </Section>
    </>
  );
}

const cancelMap = ({ id = "" }: Api["Map"]): Action => ({
  verb: "Cancel",
  object: "the map",
  effect: "Its forks are deleted. The results so far stay.",
  command: () => ["maps", "cancel", id],
  run: () => call("MapService/CancelMap", { map: id }),
});

const cancelOperation = ({ id = "", kind, purpose }: Api["Operation"]): Action => ({
  verb: "Cancel",
  object: `the ${purpose ?? word(kind)}`,
  effect: "If it can no longer be undone, it completes.",
  command: () => ["op", "cancel", id],
  run: () => call("OperationService/CancelOperation", { operation: id }),
});
