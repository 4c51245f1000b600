#!/usr/bin/env node
/** The package's command `fpagent`. It becomes the program itself. */

import { installedProgram } from "./program.js";

try {
  if (!process.execve) throw new Error("this command needs Node.js 26 or newer, on Linux or macOS");
  const program = installedProgram();
  process.execve(program, [program, ...process.argv.slice(2)], process.env);
} catch (error) {
  console.error(`fpagent: ${(error as Error).message}`);
}
process.exitCode = 1;
