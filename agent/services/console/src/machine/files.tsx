// Browses a guest's files. The path of a folder ends with a slash.

import { Download, File as FileIcon, Folder as FolderIcon } from "lucide-preact";
import type { VNode } from "preact";
import type { Api } from "../api/client";
import { runScript } from "../api/guest";
import { nameOf } from "../api/session";
import { size } from "../format";
import { href, route } from "../route";
import { type Action, Actions } from "../ui/action";
import { Loaded, useLoad } from "../ui/load";
import { Command, Empty, Scroller, Table } from "../ui/parts";

const LIST = String.raw`cd "$1" && for f in .[!.]* ..?* *; do
  if [ -d "$f" ]; then printf '%s/\0' "$f"; elif [ -e "$f" ] || [ -L "$f" ]; then printf '%s\0' "$f"; fi
done`;
const READ = `[ -f "$1" ] && exec cat <"$1"; echo "this is not a regular file" >&2; exit 1`;
/** Prints nothing in a guest without `stat`. */
const SIZE = `stat -Lc %s "$1" || true`;
const SHOWN_BYTES = 256 << 10;
const DOWNLOAD_BYTES = 256 << 20;

const linkTo = (path: string): string => href(route.value.path, { path });

export function Files({ vm, path }: { vm: Api["Vm"]; path: string }): VNode {
  const isFolder = path.endsWith("/");
  const content = useLoad(async (signal) => {
    const output = await runScript(vm.id ?? "", isFolder ? LIST : READ, path, SHOWN_BYTES, signal);
    return { text: await output.slice(0, SHOWN_BYTES).text(), isCut: output.size > SHOWN_BYTES };
  });
  const steps = path.split(/(?<=\/)/);
  return (
    <>
      <div class="spread">
        <nav class="path" aria-label="Path">
          {steps.map((step, at) => (
            <a key={at} href={linkTo(steps.slice(0, at + 1).join(""))}>
              {at === 0 ? `${nameOf(vm)}:${step}` : step}
            </a>
          ))}
        </nav>
        <Actions of={[!isFolder && download(vm, path)]} />
      </div>
      <Loaded of={content}>
        {({ text, isCut }) => (
          <>
            {isCut && <p class="muted">Only the first {size(SHOWN_BYTES)} are shown.</p>}
            {isFolder ? (
              <Folder path={path} names={text.split("\0").slice(0, -1)} />
            ) : (
              <Scroller kind="text" label="Content">
                <pre>{text.includes("\0") ? "This file is binary." : text}</pre>
              </Scroller>
            )}
          </>
        )}
      </Loaded>
      <Command words={["exec", nameOf(vm), "--", isFolder ? "ls" : "cat", path]} />
    </>
  );
}

function Folder({ path, names }: { path: string; names: string[] }): VNode {
  const rows = names.toSorted((one, other) => Number(other.endsWith("/")) - Number(one.endsWith("/")));
  return (
    <Table
      label="Files"
      rows={rows}
      empty={<Empty>This folder is empty.</Empty>}
      columns={{
        Name: (name) => (
          <a class="entry" href={linkTo(path + name)}>
            {name.endsWith("/") ? <FolderIcon /> : <FileIcon />}
            {name}
          </a>
        ),
      }}
    />
  );
}

const download = (vm: Api["Vm"], path: string): Action => ({
  verb: "Download",
  object: path,
  icon: Download,
  effect: `Saves the file on this computer. Above ${size(DOWNLOAD_BYTES)}, use the command.`,
  command: () => ["cp", `${nameOf(vm)}:${path}`, "."],
  isCancellable: true,
  async run(_, { signal, onProgress }) {
    const total = Number(await (await runScript(vm.id ?? "", SIZE, path, 100, signal)).text());
    const report = (bytes: number): void => onProgress(bytes, Math.max(bytes, total));
    const content =
      total <= DOWNLOAD_BYTES && (await runScript(vm.id ?? "", READ, path, DOWNLOAD_BYTES, signal, report));
    if (!content || content.size > DOWNLOAD_BYTES) throw new Error("the file is too large: use the command");

    const link = Object.assign(document.createElement("a"), {
      href: URL.createObjectURL(content),
      download: path.split("/").at(-1),
    });
    link.click();
    URL.revokeObjectURL(link.href);
  },
});
