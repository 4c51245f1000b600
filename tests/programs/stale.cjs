// Prints the generators of Node that do not ask the kernel for a new seed after a fork. V8 does not survive the copying
// that clone.py does, so test_generators.py counts those requests in the size of the file `asked`.
//
// An argument has the options of a worker in which to do this, as JSON.
const crypto = require("node:crypto");
const fs = require("node:fs");
const { Worker, isMainThread, workerData } = require("node:worker_threads");

/** @type {Record<string, () => unknown>} */
const generators = {
  random: Math.random,
  randomBytes: () => crypto.randomBytes(8),
  randomInt: () => crypto.randomInt(2 ** 47),
  randomUUID: crypto.randomUUID,
  randomUUIDv7: crypto.randomUUIDv7,
};

/** @param {string} counter */
function report(counter) {
  const stale = Object.entries(generators).filter(([, draw]) => {
    draw();
    fs.writeFileSync(counter, crypto.randomBytes(4), { flag: "r+" });
    const before = fs.statSync("asked").size;
    draw();
    return fs.statSync("asked").size === before;
  });
  // The program must not find our script in its options.
  console.log(...stale.map(([name]) => name), ...process.execArgv, process.env.NODE_OPTIONS ?? "-");
}

const counter = workerData ?? process.env.RESEED_COUNTER;
if (isMainThread && process.argv[2]) new Worker(__filename, { ...JSON.parse(process.argv[2]), workerData: counter });
else report(counter);
