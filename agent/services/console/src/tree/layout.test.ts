import { deepEqual, equal } from "node:assert/strict";
import { test } from "node:test";
import type { Api } from "../api/client";
import { forest, search } from "./forest.ts";
import { layout } from "./layout.ts";

const id = (number: number): string => String(number).padStart(5, "0");
const many = (length: number, parent: (at: number) => number): Map<string, Api["Vm"]> =>
  new Map(
    Array.from({ length }, (_, at) => [id(at), { name: `vm${at}`, state: "VM_STATE_RUNNING", parent: id(parent(at)) }]),
  );

test("10,000 forks are a few cards, and each can be found", () => {
  const trees = forest(
    many(10_001, () => 0),
    new Map(),
  );
  deepEqual(
    layout(trees, [], id(7)).map(({ data }) => data.name),
    ["vm0", "9995 more", "vm7", "vm9997", "vm9998", "vm9999", "vm10000"],
  );
  equal(layout(trees, [`${id(0)}-rest`], "").length, 10_002);
  deepEqual(
    layout(search(trees, "Running vm4711"), [], "").map(({ data }) => data.name),
    ["vm0", "vm4711"],
  );
});

test("a line of 1,000 forks has 1,000 levels", () => {
  equal(
    layout(
      search(
        forest(
          many(1000, (at) => at - 1),
          new Map(),
        ),
        "vm999",
      ),
      [],
      "",
    ).at(-1)?.depth,
    1000,
  );
});

test("VMs that were reset to each other's snapshots are all shown", () => {
  const vms = new Map([
    ["1", { snapshot: "4" }],
    ["2", { snapshot: "3" }],
  ]);
  const snapshots = new Map([
    ["3", { name: "a", vm: "1" }],
    ["4", { name: "b", vm: "2" }],
    ["5", { vm: "1" }],
  ]);
  deepEqual(
    layout(forest(vms, snapshots), [], "")
      .map(({ data }) => data.id)
      .sort(),
    ["1", "2", "3", "4"],
  );
});
