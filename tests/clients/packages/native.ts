// What only the TypeScript package has: streams, aborts and disposal.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createHash, randomBytes } from "node:crypto";
import { once } from "node:events";
import { createReadStream } from "node:fs";
import { type AddressInfo, connect, createServer } from "node:net";
import { Readable } from "node:stream";
import { buffer } from "node:stream/consumers";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import { Cluster, CommandError, type Vm } from "forkypig";
import { VolumeService } from "forkypig/v1/volume";

// Never closed: an idle connection must not keep the process alive.
const cluster = new Cluster();
const base = await cluster.snapshot("base");

const fpagent = (line: string) => execFileSync(process.env.FPAGENT!, line.split(" ")).toString().trim();
const names = async () => (await cluster.vms()).map((vm) => vm.name);

async function ended(vm: Vm, pid: string) {
  await vm.run(`while [ -e /proc/${pid.trim()} ]; do usleep 20000; done`, { timeoutMs: 60_000 });
}

test("await using deletes, also after an error and after delete()", async () => {
  await assert.rejects(async () => {
    await using vm = await base.fork({ name: "one" });
    await using forks = await vm.fork(2);
    await forks.pop()!.delete();
    assert.deepEqual(await names(), ["one", "one-1"]);
    await vm.run("false");
  }, CommandError);
  assert.deepEqual(await names(), []);
});

test("await using keeps what was only looked up", async () => {
  await using vm = await base.fork({ name: "one" });
  {
    await using _found = await cluster.vm("one");
    await using _listed = (await cluster.vms())[0]!;
    await using _snapshot = await cluster.snapshot("base");
    await using _step = await vm.step();
  }
  assert.deepEqual(await names(), ["one"]);
  await cluster.snapshot("base");
});

test("a write whose source fails leaves the old file, or none", async () => {
  await using vm = await base.fork();
  await vm.run("mkdir /work; printf old >/work/file");
  async function* failing() {
    yield "half";
    await vm.run("until pidof cat; do usleep 20000; done");
    throw new Error("the source broke");
  }
  for (const name of ["file", "new"]) {
    await assert.rejects(vm.write(`/work/${name}`, failing()), /the source broke/);
    await vm.run('while pidof cat || [ "$(ls -A /work)" != file ]; do usleep 20000; done', { timeoutMs: 60_000 });
  }
  assert.equal(`${await vm.read("/work/file")}`.slice(0, 9), "old");
});

test("a program is a conversation, and ends with its loop or its signal", async () => {
  await using vm = await base.fork();
  const stdin = new Readable({ read() {} });
  stdin.push("1\n");
  let last = 0;
  for await (const event of vm.stream("while read n; do echo $((n + 1)); done", { stdin })) {
    if (event.type === "stdout") stdin.push((last = Number(`${event.data}`)) < 5 ? event.data : null);
  }
  assert.equal(last, 5);

  let pid = "";
  for await (const event of vm.stream("echo $$; exec sleep 900")) {
    if (event.type === "stdout") pid = `${event.data}`;
    break;
  }
  await ended(vm, pid);

  const abort = new AbortController();
  await assert.rejects(async () => {
    for await (const event of vm.stream("echo $$; exec sleep 900", { signal: abort.signal })) {
      if (event.type === "stdout") pid = `${event.data}`;
      abort.abort(new Error("enough"));
    }
  }, /enough/);
  await ended(vm, pid);
});

test("a failed input is no end of input", async () => {
  await using vm = await base.fork();
  async function* failing() {
    yield "half";
    await vm.run("until [ -s /part ]; do usleep 20000; done");
    throw new Error("the source broke");
  }
  await assert.rejects(vm.run("echo $$ >/pid; cat >/part && touch /whole", { stdin: failing() }), /the source broke/);
  await ended(vm, `${await vm.read("/pid")}`);
  await vm.run("test ! -e /whole");
});

test("large files and connections arrive whole, beside a stream that nobody reads", async () => {
  await using vm = await base.fork();
  const unread = vm.stream("cat /dev/zero");
  await unread.next();

  const content = randomBytes(20 << 20);
  const digest = (bytes: Buffer) => createHash("md5").update(bytes).digest("hex");
  await vm.write("/tmp/large", Readable.from([content.subarray(0, 5), content.subarray(5)]));
  assert.equal(digest(await buffer(vm.readStream("/tmp/large"))), digest(content));
  await unread.return(undefined);

  await vm.run("setsid busybox nc -ll -p 7 -e md5sum >/dev/null 2>&1 &");
  await vm.waitForPort(7);
  await using forwarded = await vm.forward(7);
  const answer = await buffer(connect(forwarded.port, "127.0.0.1").end(content));
  assert.equal(answer.toString().split(" ")[0], digest(content));

  // A server that answers without reading must not leave the sender waiting.
  await vm.run("setsid busybox nc -ll -p 8 -e echo no >/dev/null 2>&1 &");
  await vm.waitForPort(8);
  await using early = await vm.forward(8, { onError: () => {} });
  const sender = connect({ port: early.port, host: "127.0.0.1", allowHalfOpen: true }).resume();
  await new Promise((resolve) => sender.on("error", () => {}).once("close", resolve).end(content));

  const errors: unknown[] = [];
  await using closed = await vm.forward(9, { onError: (error) => errors.push(error) });
  await assert.rejects(buffer(connect(closed.port, "127.0.0.1")), /ECONNRESET/);
  assert.equal(errors.length, 1);
});

test("an aborted fork, boot or map leaves nothing", async () => {
  for (const delay of [1, 30, 300]) {
    const own = new Cluster();
    const source = await own.snapshot("base");
    const signal = AbortSignal.timeout(delay);
    const calls = [
      source.fork(8, { signal }).then((forks) => forks[Symbol.asyncDispose]()),
      assert.rejects(own.create("booting", "tiny", { signal }), { name: "TimeoutError" }),
      assert.rejects(source.map("sleep 900", ["", ""], { signal }), { name: "TimeoutError" }),
    ];
    await Promise.all([calls[0].catch((error) => assert.equal(error.name, "TimeoutError")), ...calls.slice(1)]);
    await own.close();

    for (let round = 0; round < 300 && (await names()).length > 0; round++) await sleep(100);
    assert.deepEqual(await names(), []);
  }
});

test("keys are checked, never printed, and end their streams when revoked", async () => {
  await assert.rejects(new Cluster({ key: "fp_wrong" }).vms(), { reason: "UNAUTHENTICATED", message: /unknown API key/ });
  assert.ok(!inspect([cluster, base], { depth: 9, showHidden: true }).includes(process.env.FORKYPIG_KEY!));

  await using vm = await base.fork();
  await using own = new Cluster({ key: fpagent("key create brief --role operator --owner admin") });
  const events = (await own.vm(vm.id)).stream("echo; sleep 900");
  await events.next();
  fpagent("key revoke brief");
  await assert.rejects(events.next(), { name: "ForkyPigError", message: /revoked/ });
  await assert.rejects(own.vms(), { reason: "UNAUTHENTICATED" });
});

test("a broken input or connection is an ordinary error", async () => {
  const gateway = new URL(process.env.FORKYPIG_URL!);
  const relay = createServer((socket) => {
    const onward = connect(Number(gateway.port), gateway.hostname);
    for (const end of [socket, onward]) end.on("error", () => {});
    socket.pipe(onward).pipe(socket);
    socket.on("data", () => socket.bytesRead > 1 << 20 && [socket, onward].map((end) => end.destroy()));
  });
  await once(relay.listen(0, "127.0.0.1").unref(), "listening");

  await using vm = await base.fork();
  await using own = new Cluster({ url: `http://127.0.0.1:${(relay.address() as AddressInfo).port}` });
  const relayed = await own.vm(vm.id);
  await assert.rejects(relayed.write("/dev/null", Buffer.alloc(40 << 20)), { reason: "UNAVAILABLE" });
  await assert.rejects(relayed.write("/dev/null", createReadStream("/missing")), { code: "ENOENT" });

  const source = Readable.from(["dash"]);
  await vm.write("-", source);
  await assert.rejects(vm.write("-", source), /read already/);
  await assert.rejects(vm.write("-", vm.readStream("/missing")), CommandError);
  const generator = vm.readStream("-");
  await vm.write("copy", generator);
  await assert.rejects(vm.write("-", generator), /read already/);
  const untouched = Readable.from(["da", "sh"]);
  await assert.rejects(vm.write("-", untouched, { signal: AbortSignal.abort() }), { name: "AbortError" });
  await vm.write("-", untouched);
  assert.equal(`${await relayed.read("-")}`, "dash");
});

test("other calls have generated clients", async () => {
  assert.equal((await cluster.client(VolumeService).createVolume({ name: "generated" })).name, "generated");
});
