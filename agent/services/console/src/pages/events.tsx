// The newest events of the cluster.

import type { VNode } from "preact";
import { type Api, ApiError, stream } from "../api/client";
import { vms } from "../api/cluster";
import { nameOf } from "../api/session";
import { time } from "../format";
import { parameter, setParameter } from "../route";
import { Loaded, useLoad } from "../ui/load";
import { Command, Empty, Table } from "../ui/parts";

const KEPT = 8192;

type Journal = Api["ReadEventsResponse"];

async function readOn(signal: AbortSignal, { events = [], position }: Journal = {}): Promise<Journal> {
  try {
    for await (const part of stream("EventService/ReadEvents", { since: position }, { signal })) {
      events = events.concat(part.events ?? []).slice(-KEPT);
      position = part.position;
    }
  } catch (error) {
    if (position && error instanceof ApiError && error.code === "out_of_range") return readOn(signal);
    throw error;
  }
  return { events, position };
}

export function Events(): VNode {
  const journal = useLoad<Journal>(readOn, 1000);
  const filter = parameter("filter");
  const matches = ({ kind, name, node, detail }: Api["Event"]): boolean =>
    [kind, name, node, detail].some((text) => text?.includes(filter));
  return (
    <>
      <div class="spread">
        <input
          type="search"
          aria-label="Filter"
          placeholder="Filter by kind, name or host"
          value={filter}
          onInput={(event) => setParameter("filter", event.currentTarget.value)}
        />
        <Command words={["events", "-f"]} />
      </div>
      <Loaded of={journal}>
        {({ events }) => (
          <Table
            label="Events"
            rows={events?.filter(matches).reverse()}
            empty={<Empty>No event matches. Try a kind such as vm.failed.</Empty>}
            columns={{
              Time: ({ at }) => time(at),
              Kind: ({ kind }) => <span class="tag">{kind}</span>,
              Object: ({ id = "", name }) => {
                const vm = vms.peek().get(id);
                return vm ? <a href={`#/vm/${id}`}>{nameOf(vm)}</a> : (name ?? <code>{id}</code>);
              },
              Host: ({ node }) => node,
              Detail: ({ detail }) => detail,
            }}
          />
        )}
      </Loaded>
    </>
  );
}
