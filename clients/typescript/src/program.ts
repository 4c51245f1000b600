/** Finds the program `fpagent`, which applies changes to this computer and starts stacks. */

import { existsSync, realpathSync } from "node:fs";
import { delimiter, join } from "node:path";
import { ForkyPigError } from "./errors.js";

/** Returns the program of a release's package, or else that on the PATH. */
export function installedProgram(): string {
  const own = join(import.meta.dirname, `../programs/fpagent-${process.platform}-${process.arch}`);
  const others = (process.env.PATH ?? "").split(delimiter).map((directory) => join(directory, "fpagent"));
  // npm puts this package's own command on the PATH.
  const found = [own, ...others].find((file) => existsSync(file) && !realpathSync(file).endsWith("/dist/fpagent.js"));
  if (found) return found;

  const problem = "this needs the program fpagent, which only a release's package has, for Linux and macOS";
  throw new ForkyPigError(`${problem}: put it on the PATH, or set FPAGENT`, "WORK_FAILED");
}

export function findProgram(): string {
  return process.env.FPAGENT || installedProgram();
}
