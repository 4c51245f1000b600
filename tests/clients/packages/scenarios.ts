// Makes the calls of one scenario, and prints their outcomes. test_scenarios.py checks them.

import { createRegistry, isMessage, toJson } from "@bufbuild/protobuf";
import { Cluster, ForkyPigError, Source } from "forkypig";
import { file_forkypig_v1_history } from "forkypig/v1/history";
import { file_forkypig_v1_vm } from "forkypig/v1/vm";

const [steps, names] = JSON.parse(process.argv[2]);
const messages = createRegistry(file_forkypig_v1_history, file_forkypig_v1_vm);

const find = (path: string[]) => path.reduce((value, part) => value[part], names);
const resolved = (value: any) => (value?.[0] === "$" ? find(value.slice(1).split(".")) : value);
const mapValues = (object: object, change: (value: any) => unknown) =>
  Object.fromEntries(Object.entries(object).map(([key, value]) => [key, change(value)]));

function plain(value: any): unknown {
  if (isMessage(value)) return toJson(messages.getMessage(value.$typeName)!, value);
  if (value instanceof Source) return { id: value.id };
  if (Buffer.isBuffer(value)) return value.toString();
  if (Array.isArray(value)) return value.map(plain);
  return value instanceof Object ? mapValues(value, plain) : (value ?? null);
}

await using cluster = new Cluster();
Object.assign(names, { cluster, vm: await (await cluster.snapshot("base")).fork() });

const outcomes = [];
for (const { call, args = [], options, as } of steps) {
  const path = call.split(".");
  const all = [...args.map(resolved), ...(options ? [mapValues(options, resolved)] : [])];
  try {
    names[as] = await find(path.slice(0, -1))[path.at(-1)](...all);
    outcomes.push({ gives: plain(names[as]) });
  } catch (error) {
    if (!(error instanceof ForkyPigError)) throw error;
    const gives = { reason: error.reason, result: plain((error as any).result) };
    outcomes.push({ throws: error.name.replace("ForkyPig", ""), gives, message: error.message });
  }
}
console.log(JSON.stringify(outcomes));
