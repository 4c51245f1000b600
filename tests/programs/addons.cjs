// Uses the npm package with a native addon that the argument names, and prints the result.
//
// Addons register in three ways. Most export `napi_register_module_v1`, as all of napi-rs do. Older ones, such as
// bcrypt and leveldown, call `napi_module_register` from a constructor. pprof uses V8's own interface. Some also refer
// to their own export, so a library that exports the same name breaks them: swc, and the lmdb of Gatsby and of Parcel.
"use strict";

const { execFileSync } = require("node:child_process");
const fs = require("node:fs");

const salt = Buffer.alloc(16, 7);
const cheapHash = { salt, memoryCost: 1024, timeCost: 2 };

async function useLmdb(name) {
  const db = require(name).open({ path: "db", compression: true });
  await db.transaction(() => ["b", "a", "c"].map((key) => db.put(key, { text: key.repeat(2000) })));
  await db.remove("c");
  const entries = [...db.getRange()].map(({ key, value }) => [key, value.text.length]);
  await db.close();
  return entries;
}

// test_programs.py makes a test of each method.
const cases = {
  async argon2() {
    const { hash, verify } = require("argon2");
    return [await hash("pig", cheapHash), await verify(await hash("pig", { memoryCost: 1024 }), "pig")];
  },

  async bcrypt() {
    const { hash, compare } = require("bcrypt");
    return [await hash("pig", `$2b$04$${"a".repeat(22)}`), await compare("pig", await hash("pig", 4))];
  },

  better_sqlite3() {
    const db = new (require(process.env.LIBC ? "better-sqlite3/linuxmusl-x64" : "better-sqlite3"))("db");
    db.function("twice", (n) => 2 * n).exec("create table t (n); insert into t values (1), (2), (3)");
    return db.prepare("select sum(twice(n)) as sum, count(distinct random()) as draws from t").get();
  },

  bufferutil() {
    const data = Buffer.from("a frame of a WebSocket");
    // The package's own entry would hide a failure behind its JavaScript version.
    require("node-gyp-build")(`${process.env.NODE_PATH}/bufferutil`).unmask(data, Buffer.from("mask"));
    return data.toString("hex");
  },

  async canvas() {
    const canvas = require("@napi-rs/canvas").createCanvas(16, 16);
    const context = canvas.getContext("2d");
    context.arc(8, 8, 6, 0, 5);
    context.fill();
    return (await canvas.encode("png")).toString("base64");
  },

  async classic_level() {
    const db = new (require("classic-level").ClassicLevel)("db");
    await db.batch(["b", "a"].map((key) => ({ type: "put", key, value: key.repeat(3) })));
    return db.iterator().all();
  },

  koffi() {
    const libc = require("koffi").load("libc.so.6");
    libc.func("void srand(unsigned int)")(7);
    return [libc.func("int rand()")(), libc.func("int getpid()")() === process.pid];
  },

  async leveldown() {
    const db = require("leveldown")("db");
    const call = (name, ...given) => require("node:util").promisify(db[name]).apply(db, given);
    await call("open");
    await call("put", "key", "value");
    return String(await call("get", "key"));
  },

  lightningcss() {
    const code = Buffer.from(".a { color: rgb(255, 0, 0); & .b { margin: 0px 0px } }");
    return String(require("lightningcss").transform({ code, minify: true, targets: { chrome: 90 << 16 } }).code);
  },

  lmdb() {
    return useLmdb("lmdb");
  },

  lmdb_of_gatsby() {
    return useLmdb("lmdb-of-gatsby");
  },

  msgpackr() {
    const { pack, unpack, isNativeAccelerationEnabled } = require("msgpackr");
    if (!isNativeAccelerationEnabled) throw new Error("msgpackr has not loaded its addon");
    return unpack(pack({ names: ["größer".repeat(20), "pig"] }));
  },

  async node_rs_argon2() {
    const { hash, verify } = require(process.env.LIBC ? "@node-rs/argon2-linux-x64-musl" : "@node-rs/argon2");
    return [await hash("pig", cheapHash), await verify(await hash("pig"), "pig")];
  },

  parcel() {
    fs.writeFileSync("package.json", "{}");
    fs.writeFileSync("index.html", '<link rel="stylesheet" href="a.css"><script type="module" src="a.ts"></script>');
    fs.writeFileSync("a.css", "body { color: rgb(255, 0, 0) }");
    fs.writeFileSync("a.ts", "const answer: number = 6 * 7; document.title = `${answer}`;");

    // The usual log has times.
    const options = ["build", "index.html", "--log-level", "warn", "--no-source-maps"];
    execFileSync(process.execPath, [require.resolve("parcel/lib/bin.js"), ...options], { stdio: "inherit" });
    return fs.readdirSync("dist").map((name) => [name, fs.readFileSync(`dist/${name}`, "utf8")]);
  },

  async parcel_watcher() {
    const { writeSnapshot, getEventsSince } = require("@parcel/watcher");
    fs.mkdirSync("watched");
    await writeSnapshot("watched", "snapshot", { backend: "brute-force" });
    fs.writeFileSync("watched/new", "");
    return getEventsSince("watched", "snapshot", { backend: "brute-force" });
  },

  pprof() {
    const { heap } = require("@datadog/pprof");
    heap.start(1024, 16);
    const kept = Array.from({ length: 10000 }, (_, n) => ({ n }));
    const profile = heap.profile();
    return [kept.length, profile.sample.length > 0, profile.sampleType.map(({ type }) => profile.stringTable.strings[type])];
  },

  async rollup() {
    fs.writeFileSync("a.mjs", "import { used } from './b.mjs'; console.log(used);");
    fs.writeFileSync("b.mjs", "export const used = 1, unused = 2;");
    const { output } = await (await require("rollup").rollup({ input: "a.mjs" })).generate({ entryFileNames: "[hash].js" });
    return [output[0].fileName, output[0].code];
  },

  async sharp() {
    const image = require("sharp")({ create: { width: 64, height: 48, channels: 3, background: "pink" } });
    return (await image.resize(8).blur(1).webp().toBuffer()).toString("base64");
  },

  sodium_native() {
    const sodium = require("sodium-native");
    const [seeded, first, second] = [0, 0, 0].map(() => Buffer.alloc(32));
    sodium.randombytes_buf_deterministic(seeded, Buffer.alloc(32, 7));
    sodium.randombytes_buf(first);
    sodium.randombytes_buf(second);
    return [seeded.toString("hex"), first.equals(second)];
  },

  async swc() {
    const options = { jsc: { parser: { syntax: "typescript" }, target: "es5" } };
    return (await require("@swc/core").transform("const twice = (n: number) => `${2 * n}`;", options)).code;
  },

  tailwindcss() {
    const scanner = new (require("@tailwindcss/oxide").Scanner)({});
    return scanner.scanFiles([{ content: '<p class="flex hover:underline">', extension: "html" }]);
  },
};

fs.readFileSync(0);
Promise.try(cases[process.argv[2]]).then((result) => console.log(JSON.stringify(result)));
