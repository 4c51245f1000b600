// The measurements of `deploy/console.sh bench`: 1,000 stopped forks, and 50 events a second for ten minutes.

import { request as post } from "node:http";
import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { expect } from "@playwright/test";
import { card, fp, test } from "./support";

const [VMS, BATCH, RATE, MINUTES] = [1000, 50, 50, 10];

test("reaction and memory under load", async ({ page, context, baseURL }) => {
  test.setTimeout(3_600_000);
  const headers = {
    "x-api-key": fp("key create bench --role admin --owner admin"),
    "content-type": "application/json",
  };
  // `fetch` would take a tenth of the browser's processor.
  const call = (method: string, request: object) =>
    new Promise((resolve, reject) => {
      post(`${baseURL}/forkypig.v1.${method}`, { method: "POST", headers }, (response) =>
        json(response).then(response.statusCode === 200 ? resolve : reject),
      ).end(JSON.stringify(request));
    });
  fp("vm create web --image tiny --wait");
  fp("snapshot create web warm");
  for (let made = 0; made < VMS; made += BATCH) {
    const { children } = (await call("VmService/Fork", { source: "@warm", count: BATCH, paused: true })) as {
      children: { id: string }[];
    };
    await Promise.all(
      children.map(({ id }) => call("VmService/SetVmPower", { vm: id, action: "POWER_ACTION_FORCE_STOP" })),
    );
  }
  await page.goto(fp("open"));
  await expect(page.getByRole("status")).toHaveText(`${VMS + 1} VMs`);
  await page.screenshot({ path: test.info().outputPath("crowd.png") });
  // The browser measures from each input to the next frame, but reports only times of at least 16 ms.
  await page.evaluate(`window.slow = new Map(); new PerformanceObserver((all) => {
    for (const { interactionId: id, duration } of all.getEntries()) if (id) slow.set(id, Math.max(duration, slow.get(id) ?? 0));
  }).observe({ type: "event", durationThreshold: 16 })`);

  let [sent, events] = [0, 0];
  const begun = Date.now();
  const load = setInterval(() => {
    while (sent < ((Date.now() - begun) / 1000) * RATE)
      call("LeaseService/SetKeep", { vm: `web-${1 + (sent++ % VMS)}`, keep: { ttlMs: 86_400_000 } }).then(
        () => events++,
      );
  }, 100);
  const steps = [
    () => card(page, "@warm").click(),
    () => page.locator(".group").click(),
    () => page.getByRole("tree").press("End"),
    () => page.getByRole("tree").press("Enter"),
    () => page.getByLabel("Zoom out").click(),
    () => page.getByLabel("Search").pressSequentially("b-77", { delay: 300 }),
    () => page.getByRole("link", { name: "Forks" }).click(),
  ];
  const browser = await context.newCDPSession(page);
  for (let minute = 1; minute <= MINUTES; minute++) {
    while (Date.now() - begun < minute * 60_000) for (const step of steps) await step().then(() => sleep(1000));
    const times = (await page.evaluate<number[]>("((all) => (slow.clear(), all))([...slow.values()])")).sort(
      (one, other) => one - other,
    );
    await browser.send("HeapProfiler.collectGarbage");
    const [{ usedSize }, { nodes }] = [
      await browser.send("Runtime.getHeapUsage"),
      await browser.send("Memory.getDOMCounters"),
    ];
    const [median, most, longest] = [0.5, 0.95, 1].map((part) => times[Math.ceil(part * times.length) - 1]);
    console.log(
      `minute ${minute}: ${events} events, heap ${(usedSize / 2 ** 20).toFixed(1)} MiB, ${nodes} nodes; ms to react: median ${median}, 95 % ${most}, longest ${longest}`,
    );
  }
  clearInterval(load);
  await expect.poll(() => events).toBe(sent);
});
