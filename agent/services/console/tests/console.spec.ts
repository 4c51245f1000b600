// tests/tests/guests/web_console.rs runs these tests. The last one kills the agent FP_LAST_AGENT.

import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { expect } from "@playwright/test";
import { act, card, follow, fp, inspect, test } from "./support";

const MARKUP = "<img src=x onerror=alert(1)>";

test("a newcomer signs in, boots a VM, and signs out", async ({ page, request }) => {
  const statusWith = async (key = "") =>
    (await request.post("/forkypig.v1.NodeService/ListNodes", { data: {}, headers: { "x-api-key": key } })).status();
  const link = fp("open");
  expect(await statusWith(link.split("=")[1])).toBe(401);
  await page.goto(link);
  await expect(page.getByText("There are no VMs yet")).toBeVisible();
  expect(page.url()).not.toContain("fp_");
  const bytes = await page.evaluate<number>(
    "performance.getEntriesByType('resource').reduce((sum, one) => sum + one.decodedBodySize, 0)",
  );
  expect(bytes).toBeLessThan(500_000);
  await inspect(page, "empty");
  await follow(page, "Start one from an image");
  await act(page, "Start a VM from tiny", { Name: "web", Memory: "256" });
  await expect(card(page, "web")).toContainText("running");

  const key = await page.evaluate<string>("localStorage.session");
  expect(await statusWith(key)).toBe(200);
  await page.getByLabel("Sign out").click();
  await expect(page.getByRole("heading")).toHaveText(["Sign in to Forky Pig"]);
  expect(await statusWith(key)).toBe(401);
  await page.goto(link);
  await expect(page.getByRole("alert")).toContainText("was used");
  await inspect(page, "sign-in");
});

test("forks appear, and one is worked in, compared, reset, moved and deleted", async ({ page }) => {
  await page.goto(fp("open"));
  await card(page, "web").click();
  expect(await act(page, "Snapshot web", { Name: "warm", Message: "just booted" })).toBe(
    "fpagent snapshot create web warm -m 'just booted'",
  );
  await card(page, "@warm").click();
  await act(page, "Fork @warm", { Number: "10", Name: "try" });
  await expect(page.getByRole("treeitem", { name: /try-\d+ [\d.]+ m?s running/ })).toHaveCount(10);
  await page.getByRole("tree").press("ArrowRight");
  await page.keyboard.press("Enter");
  await expect(page.getByRole("figure").first()).toContainText("%");
  await inspect(page, "tree");

  await follow(page, "Terminal");
  const screen = page.locator(".xterm-rows");
  await expect(screen).toContainText("#");
  // More output than the agent sends without a confirmation.
  await page.keyboard.type("printf '%600000s\\n'; echo $((6 * 7))nd | tee /root/note; busybox nc 10.0.2.2 9\n");
  await expect(screen).toContainText("42nd");
  await page.keyboard.type("printf grüß | wc -c | sed s/^/bytes=/\n");
  await page.getByRole("button", { name: "Screen reader" }).click();
  await expect(page.locator(".xterm-accessibility-tree")).toContainText("bytes=6");
  await inspect(page, "terminal");
  for (const [tab, text] of Object.entries({
    Diff: "+42nd",
    Log: "just booted",
    Connections: "10.0.2.2:9",
    Console: "console",
  })) {
    await follow(page, tab);
    await expect(page.locator(".view")).toContainText(text);
    await inspect(page, tab);
  }

  await act(page, "Reset try-1");
  expect(fp("exec try-1 -- ls /root")).toBe("");
  await act(page, "Suspend try-1");
  await act(page, "Resume try-1");
  const host = () => JSON.parse(fp("vm show try-1 -o json")).node;
  const before = host();
  await act(page, "Move try-1");
  expect(host()).not.toBe(before);
  await expect(card(page, "try-1")).toContainText(host());
  await act(page, "Delete try-1");
  await expect(card(page, "try-1")).toHaveCount(0);
});

test("the other pages show the cluster, also on a phone", async ({ page, request }) => {
  fp("template tag warm api:v1");
  fp("map @warm -n 2 --detach -- hostname");
  await page.goto(fp("open"));
  await follow(page, "Access");
  await act(page, "Set a quota", { Owner: "ann", Memory: "2" });
  await page.getByRole("button", { name: "Create an API key" }).click();
  await page.getByLabel("Name").fill("program");
  await inspect(page, "dialog");
  await page.keyboard.press("Enter");
  const headers = { "x-api-key": await page.getByText(/^fp_/).innerText() };
  await page.keyboard.press("Escape");
  const template = async (method: string, data: object) =>
    (await request.post(`/forkypig.v1.TemplateService/${method}`, { headers, data })).json();
  const { id } = await template("CreateBuild", { template: "built", tags: ["v1"], cpus: 1, memoryBytes: 256 << 20 });
  await template("StartBuild", {
    build: id,
    template: "api:v1",
  });
  for (const [name, text] of Object.entries({
    Access: "0 B of 2 GiB",
    Hosts: "leader",
    Operations: "hostname",
    Events: "quota.set",
    Images: "api:v1",
    built: "==> FROM api:v1",
  })) {
    await follow(page, name);
    await expect(page.getByRole("main")).toContainText(text);
    await inspect(page, name);
  }
  await page.setViewportSize({ width: 375, height: 720 });
  await follow(page, "Forks");
  await inspect(page, "phone-tree");
  await card(page, "web").click();
  await page.reload();
  await expect(page.getByRole("button", { name: "Fork web" })).toBeInViewport();
  expect(await page.evaluate("document.documentElement.scrollWidth")).toBe(375);
  await inspect(page, "phone-panel");
});

test("a volume is created, mounted in a larger fork, and deleted", async ({ page }) => {
  fp("vm create job --image tiny --max-cpus 2 --max-memory 1G --wait --timeout 3m");
  await page.goto(fp("open"));
  await follow(page, "Volumes");
  await act(page, "Create a volume", { Name: "work", Size: "1" });
  expect(await act(page, "Resize work", { Size: "2" })).toBe("fpagent volume resize work --size 2G");

  await follow(page, "Forks");
  await page.getByRole("searchbox").fill("job");
  await card(page, "job").click();
  expect(await act(page, "Fork job", { Processors: "2", Volume: "/data=work:ro" })).toBe(
    "fpagent fork job -n 1 --cpus 2 --volume /data=work:ro",
  );
  await card(page, "job-1").click();
  expect(await act(page, "Resize job-1", { Memory: "512", "Disk rate": "0", Network: "10" })).toBe(
    "fpagent vm resize job-1 --memory 512M --disk-rate none --network-rate 10M",
  );
  for (const fact of ["2 CPUs, 512 MiB", "1 GiB memory", "network 10 MiB/s", "work at /data, read-only"])
    await expect(page.locator(".view")).toContainText(fact);
  await inspect(page, "resized");

  await follow(page, "work");
  await expect(page.getByRole("row", { name: /work/ })).toContainText(/of 2 GiB.*job-1/);
  await inspect(page, "volumes");
  fp("vm rm --force job job-1");
  await act(page, "Delete work");
  await expect(page.getByText("There are no volumes yet")).toBeVisible();
});

test("a viewer is offered no action, and its session ends with its key", async ({ page }) => {
  const key = fp("key create vic --role viewer --owner admin");
  await page.goto("/");
  await page.getByLabel("API key").fill(key);
  await page.keyboard.press("Enter");
  await card(page, "web").click();
  await expect(page.getByLabel("Views").getByRole("link")).toHaveText(["Overview", "Console", "Connections", "Log"]);
  await expect(page.locator(".panel .actions button")).toHaveCount(0);
  await follow(page, "Console");
  await expect(page.getByLabel("Console output")).toContainText("forkypig-guest ready");
  expect(await page.evaluate("JSON.stringify(localStorage)")).not.toContain(key);
  fp("key revoke vic");
  await expect(page.getByRole("heading")).toHaveText(["Sign in to Forky Pig"]);
});

test("a guest's texts stay text, and its pages cannot use the session", async ({ page, context, baseURL }) => {
  const name = `${MARKUP}'$(id)`;
  fp("fork @warm --name evil --label", `note=${MARKUP}`);
  fp(
    "exec evil -- sh -c",
    'cd /root; echo "$0" | tee "$0" >/dev/console; echo guest >index.html; httpd -p 80 >/dev/null 2>&1',
    name,
  );
  // The console and the guest's pages are on one domain.
  const origin = String(baseURL).replace("127.0.0.1", "console.vms.localhost");
  await page.goto(fp(`open --url ${origin}`));
  await card(page, "evil").click();
  for (const links of [["Overview"], ["Console"], ["Diff"], ["Files", "root/"], [name]]) {
    for (const link of links) await follow(page, link);
    await expect(page.locator(".view")).toContainText(MARKUP);
    await expect(page.locator("main img")).toHaveCount(0);
  }
  await expect(page.getByLabel("Content")).toHaveText(name);
  const command = await page.locator(".view .command code").innerText();
  expect(execFileSync("bash", ["-c", command.replace("fpagent", "$FPAGENT")], { encoding: "utf8" })).toBe(`${name}\n`);
  const [download] = await Promise.all([page.waitForEvent("download"), act(page, `Download /root/${name}`)]);
  expect(readFileSync(await download.path(), "utf8")).toBe(`${name}\n`);
  await follow(page, "evil:/");
  await inspect(page, "files");

  await follow(page, "Ports");
  await act(page, "Expose port 80");
  await inspect(page, "ports");
  const [guest] = await Promise.all([context.waitForEvent("page"), follow(page, "80")]);
  await expect(guest.locator("body")).toHaveText("guest");
  const key = await page.evaluate<string>("localStorage.session");
  const gained = await guest.evaluate(
    async ({ origin, key }) => {
      const url = `${origin}/forkypig.v1.VmService/DeleteVm`;
      const request = { method: "POST", credentials: "include", body: '{"vm": "web", "force": true}' } as const;
      await Promise.allSettled([
        fetch(url, { ...request, mode: "no-cors" }),
        fetch(url, { ...request, headers: { "content-type": "application/json", "x-api-key": key } }),
      ]);
      const socket = new WebSocket(url.replace("http", "ws"), ["forkypig.v1", key]);
      const opened = await new Promise((done) =>
        Object.assign(socket, { onopen: () => done(true), onerror: () => done(false) }),
      );
      await new Promise((onload) =>
        document.body.append(Object.assign(document.createElement("iframe"), { src: origin, onload })),
      );
      return [opened, window.opener, document.cookie, document.referrer, localStorage.length].filter(Boolean);
    },
    { origin, key },
  );
  expect(gained).toEqual([]);
  expect(guest.frames()[1]?.url()).not.toContain(origin);
  expect(fp("vm show web")).toContain("running");

  await guest.goto(page.url().replace("/ports", "/terminal"));
  await expect(guest.getByRole("button", { name: "Continue" })).toBeVisible();
  await guest.goto(fp(`open --url ${origin}`));
  await guest.getByRole("button", { name: "Keep my session" }).click();
  expect(await guest.evaluate("localStorage.session")).toBe(key);
});

test("a sandbox is found by its metadata and by E2B's id", async ({ page, request }) => {
  const headers = { "x-api-key": fp("key create e2b --role operator --owner admin") };
  const post = async (path: string, data: object) => (await request.post(path, { data, headers })).json();
  const { sandboxID } = await post("/sandboxes", { templateID: "warm", metadata: { episode: "e-4711" } });
  await post(`/sandboxes/${sandboxID}/fork`, { count: 2 });

  await page.goto(fp("open"));
  const sandboxes = page.getByRole("treeitem", { name: /sandbox-/ });
  await page.getByRole("searchbox").fill(sandboxID);
  await expect(sandboxes).toHaveCount(1);
  await sandboxes.click();
  await expect(page.locator(".view")).toContainText("episode=e-4711");
  await expect(page.locator(".view").getByRole("link", { name: "@warm" })).toBeVisible();
  await page.getByRole("searchbox").fill("e-4711");
  await expect(sandboxes).toHaveCount(3);
  await inspect(page, "sandboxes");
});

test("a lost connection is repaired, and a killed node is reported", async ({ page, context }) => {
  await page.goto(fp("open"));
  await expect(card(page, "web")).toBeVisible();
  await context.setOffline(true);
  await expect(page.getByRole("alert")).toContainText("Reconnecting");
  fp("fork web --name far --node node3");
  await context.setOffline(false);
  await expect(card(page, "far")).toContainText("running");
  await card(page, "far").click();
  await expect(page.getByRole("figure").first()).toContainText("%");
  process.kill(Number(process.env.FP_LAST_AGENT), "SIGKILL");
  await expect(page.getByRole("alert")).toHaveText("node3 is offline.");
  await expect(card(page, "far")).toContainText("unknown");
  await expect(page.getByRole("figure")).toHaveText(["Processor–", "Private memory–"]);
  await inspect(page, "offline");
});
