// Uses random numbers, keys, a worker and a child process. Node.js, Bun and Deno all run this file.
import { execFileSync } from "node:child_process";
import { generateKeyPairSync, randomBytes, randomInt, randomUUID, sign, verify } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import process from "node:process";
import { isMainThread, parentPort, Worker } from "node:worker_threads";

const draws = [Math.random, randomUUID, () => crypto.randomUUID(), () => randomInt(2 ** 47), () => randomBytes(16).join()];
const countDistinct = () => draws.map((draw) => new Set(Array.from({ length: 1000 }, () => draw())).size).join();

if (isMainThread) {
  readFileSync(0);
  console.log(countDistinct(), ...(await once(new Worker(new URL(import.meta.url)), "message")));

  const { publicKey, privateKey } = generateKeyPairSync("ec", { namedCurve: "P-256" });
  console.log(verify("sha256", Buffer.from("pig"), publicKey, sign("sha256", Buffer.from("pig"), privateKey)));

  const child = execFileSync("sh", ["-c", 'echo "$PPID options=$NODE_OPTIONS"'], { encoding: "utf8" });
  console.log(child.replace(process.pid, "parent"), process.execArgv, Math.random.name, Math.random.length);
} else {
  parentPort.postMessage(countDistinct());
}
