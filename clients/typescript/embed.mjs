// Makes a module of the script with which all clients write files in guests.

import { readFileSync, writeFileSync } from "node:fs";

const script = readFileSync("../../proto/replace-file.sh", "utf8");
writeFileSync("src/gen/replace-file.ts", `export const REPLACE_FILE: string = ${JSON.stringify(script)};\n`);
