// The output of a VM's serial console.

import type { VNode } from "preact";
import { useState } from "preact/hooks";
import { decode } from "../api/bytes";
import { type Api, stream } from "../api/client";
import { sleep } from "../api/cluster";
import { nameOf } from "../api/session";
import { useLoad } from "../ui/load";
import { Command, Problem, Scroller } from "../ui/parts";

const KEPT_CHARACTERS = 100_000;
// biome-ignore lint/suspicious/noControlCharactersInRegex: these are the sequences for colours and the cursor.
const ESCAPES = /\x1b\[[0-?]*[@-~]|\r/g;

export function ConsoleLog({ vm }: { vm: Api["Vm"] }): VNode {
  const [{ text, error }, setLog] = useState<{ text: string; error?: Error }>({ text: "" });
  useLoad(async (signal) => {
    const decoder = new TextDecoder();
    let text = "";
    try {
      for await (const { chunk } of stream("VmService/ReadLogs", { vm: vm.id, follow: true }, { signal })) {
        text = (text + decoder.decode(decode(chunk), { stream: true })).slice(-KEPT_CHARACTERS);
        setLog({ text });
        await sleep(0);
      }
    } catch (error) {
      setLog((log) => ({ ...log, error: error as Error }));
    }
  }, 3000);
  return (
    <>
      <Problem error={error} />
      <Scroller kind="log" label="Console output">
        <pre>{text.replace(ESCAPES, "") || "The guest has written nothing to its console."}</pre>
      </Scroller>
      <Command words={["logs", nameOf(vm), "-f"]} />
    </>
  );
}
