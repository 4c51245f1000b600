// Does what clone.py does, for Node's generators. An argument has the options of a worker in which to do that, as JSON.
const crypto = require("node:crypto");
const fs = require("node:fs");
const { Worker, isMainThread } = require("node:worker_threads");

const [SYS_CLONE, SYS_WAIT4, SYS_EXIT_GROUP] = [56, 61, 231];
const CLONE_NEWPID_AND_SIGCHLD = 0x20000011;
/** @type {Record<string, () => unknown>} */
const generators = {
  random: Math.random,
  randomBytes: () => crypto.randomBytes(8).toString("hex"),
  randomInt: () => crypto.randomInt(2 ** 47),
  // This one comes first, so that no other call has used up the buffer that both share. Its beginning is the time.
  randomUUIDv7: () => crypto.randomUUIDv7().slice(-12),
  randomUUID: crypto.randomUUID,
  pid: () => process.pid,
};
const draw = () => Object.values(generators).map((generator) => String(generator()));

/** @param {{ counter: string, koffi: string }} paths */
function compare(paths) {
  const syscall = require(paths.koffi).load("libc.so.6").func("long syscall(long, long, long, long, long, long)");
  draw();
  fs.writeFileSync(paths.counter, crypto.randomBytes(4), { flag: "r+" });

  const copy = syscall(SYS_CLONE, CLONE_NEWPID_AND_SIGCHLD, 0, 0, 0, 0);
  if (copy === 0) {
    fs.writeFileSync("drawn", draw().join("\n"));
    syscall(SYS_EXIT_GROUP, 0, 0, 0, 0, 0);
  }
  syscall(SYS_WAIT4, copy, 0, 0, 0, 0);
  const others = fs.readFileSync("drawn", "utf8").split("\n");
  const own = draw();
  const same = Object.keys(generators).filter((_, index) => own[index] === others[index]);
  // The program must not find our script in its options.
  console.log(...same, ...process.execArgv, process.env.NODE_OPTIONS ?? "-");
}

if (!isMainThread) {
  compare(require("node:worker_threads").workerData);
} else {
  const paths = { counter: String(process.env.RESEED_COUNTER), koffi: require.resolve("koffi") };
  if (process.argv[2]) new Worker(__filename, { ...JSON.parse(process.argv[2]), workerData: paths });
  else compare(paths);
}
