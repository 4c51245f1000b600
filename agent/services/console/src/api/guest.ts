// Runs small scripts in a guest.

import { decode, decodeText, encode } from "./bytes";
import { stream } from "./client";

/** Returns the output of `script`, which gets `path` as $1. Stops reading when the output exceeds `limit` bytes. */
export async function runScript(
  vm: string,
  script: string,
  path: string,
  limit: number,
  signal: AbortSignal,
  onProgress?: (bytes: number) => void,
): Promise<Blob> {
  // These scripts only read, so they are no steps in the VM's history.
  const env = [encode("FORKYPIG_STEP=")];
  const start = { vm, argv: ["sh", "-c", script, "sh", path].map(encode), env, user: "root" };
  const parts: BlobPart[] = [];
  let size = 0;
  let errors = "";
  for await (const reply of stream("GuestService/Exec", { start }, { signal })) {
    if (reply.output) {
      const output = decode(reply.output);
      parts.push(output);
      size += output.length;
      onProgress?.(size);
    }
    // With any other type, a browser could open the guest's data as a page of the console's origin.
    if (size > limit || reply.end?.code === 0) return new Blob(parts, { type: "application/octet-stream" });

    errors = (errors + decodeText(reply.errors)).slice(0, 500);
    if (reply.end) throw new Error(reply.end.notStarted || errors || "the guest's program failed");
  }
  throw new Error("the connection to the guest broke before the end");
}
