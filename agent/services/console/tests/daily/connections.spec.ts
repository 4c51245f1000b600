// Terminals and sessions that end, and the console behind TLS and a proxy. web_console.rs starts the agent
// FP_RESTARTED_AGENT of node2 again when it ends. FP_TLS_URL is a gateway with the certificate in FP_TLS_DIR.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { type AddressInfo, createServer } from "node:net";
import { expect, type Page } from "@playwright/test";
import { act, card, follow, fp, inspect } from "../support";
import { open, peek, prompt, run, test, view } from "./support";

test.use({ ignoreHTTPSErrors: true });

const exists = (vm: string, pid: string): boolean => peek(vm, `ls /proc/${pid}/exe 2>/dev/null || true`) !== "";

test("a terminal continues through a restart of the VM's agent, and says when it has ended", async ({ page }) => {
  fp("fork @base --name work --node node2");
  await open(page, "work", "Terminal");
  const pid = await prompt(page);
  const screen = page.locator(".xterm-rows");
  process.kill(Number(process.env.FP_RESTARTED_AGENT), "SIGTERM");
  await expect(view(page).getByRole("alert").last()).toHaveText("Reconnecting…");
  await page.keyboard.type("echo again=$$ | tee -a /root/typed\n");
  await expect(screen).toContainText(`again=${pid}`, { timeout: 120_000 });
  await expect(view(page).getByRole("alert")).toHaveCount(0);
  expect(run("work", "cat /root/typed")).toBe(`again=${pid}`);

  fp("vm reset work --to base");
  await expect(view(page).getByRole("alert")).toContainText("The shell has ended");
  await inspect(page, "terminal-ended");
  await page.getByRole("button", { name: "New shell" }).click();
  await prompt(page);
});

test("a reload hangs up the terminal's shell", async ({ page }) => {
  fp("fork @base --name work");
  await open(page, "work", "Terminal");
  const pid = await prompt(page);
  // A guest gives an abandoned shell up by itself, but with other signals.
  await page.keyboard.type("sh -c 'trap \"touch /root/killed\" TERM; echo $((6 * 7))nd; read line'\n");
  await expect(page.locator(".xterm-rows")).toContainText("42nd");
  await page.reload();
  await expect.poll(() => exists("work", pid), { timeout: 20_000 }).toBe(false);
  expect(run("work", "ls /root")).toBe("");
});

async function signIn(page: Page, key: string): Promise<void> {
  await page.getByLabel("API key").fill(key);
  await page.keyboard.press("Enter");
}

test("a viewer signs out without an error", async ({ page }) => {
  await page.goto("/");
  await signIn(page, fp("key create leaving --role viewer --owner admin"));
  const [answer] = await Promise.all([page.waitForResponse("**/*/EndSession"), page.getByLabel("Sign out").click()]);
  expect(answer.status()).toBe(200);
  await expect(page.getByRole("heading")).toHaveText(["Sign in to Forky Pig"]);
  await expect(page.getByText("Your session has ended")).toHaveCount(0);
});

test("a session that expires says so, ends its shell, and returns to its view", async ({ page }) => {
  fp("fork @base --name work");
  await page.goto("/");
  await signIn(page, fp("key create brief --role operator --owner admin --ttl 45s"));
  await card(page, "work").click();
  await follow(page, "Terminal");
  const pid = await prompt(page);

  await expect(page.getByText("Your session has ended.")).toBeVisible({ timeout: 120_000 });
  await expect(page.getByRole("treeitem")).toHaveCount(0);
  await inspect(page, "expired");
  await expect.poll(() => exists("work", pid)).toBe(false);
  await signIn(page, fp("key create longer --role operator --owner admin"));
  await prompt(page);
});

/** Uses calls, streams and WebSockets. */
async function work(page: Page, url: string): Promise<void> {
  fp("fork @base --name work");
  await open(page, "work", "Terminal", fp(`open --url ${url}`));
  expect(page.url()).toContain(url);
  await prompt(page);
  await page.keyboard.type("echo $((6 * 7))nd | tee /root/note /dev/console\n");
  await expect(page.locator(".xterm-rows")).toContainText("42nd");
  for (const link of ["Files", "root/", "note"]) await follow(page, link);
  await expect(page.getByLabel("Content")).toHaveText("42nd");
  await follow(page, "Console");
  await expect(page.getByLabel("Console output")).toContainText("42nd");
  await act(page, "Fork work");
  await expect(card(page, "work-1")).toContainText("running");
}

test("the console works with TLS", ({ page }) => work(page, String(process.env.FP_TLS_URL)));

test("the console works behind nginx, as the manual sets it up", async ({ page, baseURL }) => {
  const probe = createServer().listen(0, "127.0.0.1");
  await once(probe, "listening");
  const { port } = probe.address() as AddressInfo;
  await once(probe.close(), "close");

  const folder = String(process.env.FP_TLS_DIR);
  const server = (/```nginx\n(.*?)```/s.exec(readFileSync("../../../docs/guides/laptops.md", "utf8"))?.[1] ?? "")
    .replace("listen 443", `listen 127.0.0.1:${port}`)
    .replace("/etc/ssl/vms.pem", `${folder}/cert.pem`)
    .replace("/etc/ssl/vms.key", `${folder}/key.pem`)
    .replaceAll("127.0.0.1:7480", new URL(String(baseURL)).host);
  const paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((kind) => `${kind}_temp_path ${kind};`);
  const http = `http { access_log off; ${paths.join("")} ${server} }`;
  writeFileSync(`${folder}/nginx.conf`, `daemon off; master_process off; pid nginx.pid; events {} ${http}`);

  const program = ["../../../.local/nginx/usr/sbin/nginx"].find(existsSync) ?? "/usr/sbin/nginx";
  const nginx = spawn(program, ["-p", folder, "-e", "nginx.log", "-c", "nginx.conf"], { stdio: "inherit" });
  try {
    await expect.poll(() => existsSync(`${folder}/nginx.pid`)).toBe(true);
    await work(page, `https://localhost:${port}`);
  } finally {
    nginx.kill();
  }
});
