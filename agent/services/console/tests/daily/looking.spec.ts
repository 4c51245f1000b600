// Looking changes nothing, and what the console shows is current.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { statSync } from "node:fs";
import { expect } from "@playwright/test";
import { act, card, follow, fp, inspect } from "../support";
import { names, open, peek, prompt, run, test, view } from "./support";

const commands = (vm: string): string[] =>
  JSON.parse(fp(`log ${vm} -o json`))
    .items.map(({ command }: { command?: string }) => command)
    .filter(Boolean);

test("no view adds a step, and a shell is one", async ({ page }) => {
  fp("fork @base --name work");
  fp("checkpoints on work --keep 8");
  for (const name of "abcd") run("work", `echo text-${name} >/root/${name}`);
  const before = commands("work");

  await open(page, "work", "Ports");
  for (let poll = 0; poll < 2; poll++) await page.waitForResponse("**/*GuestService/Exec");
  for (const link of ["Files", "root/", "a"]) await follow(page, link);
  await expect(page.getByLabel("Content")).toHaveText("text-a");
  await Promise.all([page.waitForEvent("download"), act(page, "Download /root/a")]);
  await follow(page, "Diff");
  await expect(view(page)).toContainText("+text-d");
  expect(commands("work")).toEqual(before);

  await follow(page, "Terminal");
  await expect(view(page)).toContainText("one step");
  await inspect(page, "terminal-waits");
  expect(commands("work")).toEqual(before);
  await page.getByRole("button", { name: "New shell" }).click();
  await prompt(page);
  await page.keyboard.type("exit\n");
  await expect(view(page).getByRole("alert")).toHaveText("The shell has ended.");
  expect(commands("work")).toEqual(["(terminal)", ...before]);
});

test("no view wakes a sleeping VM", async ({ page }) => {
  fp("fork @base --name sleeper --sleep-after 1h");
  fp("vm suspend sleeper");
  await open(page, "sleeper");
  for (const tab of ["Terminal", "Files", "Ports", "Diff"]) {
    await follow(page, tab);
    await expect(page.getByRole("link", { name: tab })).toHaveAttribute("aria-current", "page");
    await expect(view(page)).toContainText("The VM is suspended.");
  }
  expect(JSON.parse(fp("vm show sleeper -o json")).state).toBe("suspended");
});

test("Files and Diff follow a reset and a resume", async ({ page }) => {
  fp("fork @base --name work");
  run("work", "echo first >/root/note");
  fp("snapshot create work first");
  run("work", "echo second >/root/note");
  await open(page, "work", "Files");
  for (const link of ["root/", "note"]) await follow(page, link);
  const content = page.getByLabel("Content");
  await expect(content).toHaveText("second");
  await act(page, "Reset work");
  await expect(content).toHaveText("first");

  run("work", "echo third >/root/note");
  await act(page, "Suspend work");
  await expect(content).toHaveCount(0);
  await act(page, "Resume work");
  await expect(content).toHaveText("third");
  run("work", "echo fourth >/root/note");
  await page.getByRole("button", { name: "Refresh" }).click();
  await expect(content).toHaveText("fourth");
  await inspect(page, "files");

  await follow(page, "Diff");
  await expect(view(page)).toContainText("+fourth");
  fp("vm reset work --to first");
  await expect(view(page)).toContainText("Nothing differs");
});

test("Diff of a VM that is no fork asks for the other side", async ({ page }) => {
  fp("vm create plain --image tiny --memory 256M --wait --timeout 3m");
  fp("snapshot create plain booted");
  run("plain", "echo new >/root/note");
  await open(page, "plain", "Diff");
  await expect(view(page)).toContainText("Name a VM or a snapshot above");
  await inspect(page, "diff-without-origin");
  await page.getByLabel("VM or snapshot to compare with").fill("@booted");
  await page.keyboard.press("Enter");
  await expect(view(page)).toContainText("+new");
  await expect(view(page).locator(".command")).toHaveText("fpagent diff @booted plain -p");
});

test("a download shows its progress, and Cancel ends its program", async ({ page, context }) => {
  fp("fork @base --name work");
  run("work", "dd if=/dev/zero of=/root/large bs=1M count=20 2>/dev/null");
  await open(page, "work", "Files");
  for (const link of ["root/", "large"]) await follow(page, link);
  await expect(page.getByLabel("Content")).toHaveText("This file is binary.");

  const browser = await context.newCDPSession(page);
  const throttle = (downloadThroughput: number) =>
    browser.send("Network.emulateNetworkConditions", {
      offline: false,
      latency: 0,
      downloadThroughput,
      uploadThroughput: -1,
    });
  await throttle(100_000);
  await page.getByRole("button", { name: "Download /root/large" }).click();
  const dialog = page.getByRole("dialog");
  await dialog.locator("[type=submit]").click();
  await expect(dialog).toContainText(/[KM]iB of 20 MiB/);
  await inspect(page, "download");
  await dialog.getByRole("button", { name: "Cancel" }).click();
  await expect(dialog).toHaveCount(0);
  await expect.poll(() => peek("work", "pidof cat || true")).toBe("");

  await throttle(-1);
  await page.getByRole("button", { name: "Download /root/large" }).click();
  const [download] = await Promise.all([
    page.waitForEvent("download", { timeout: 180_000 }),
    dialog.locator("[type=submit]").click(),
  ]);
  expect(statSync(await download.path()).size).toBe(20 << 20);
});

test("a download that breaks off saves nothing", async ({ page }) => {
  fp("fork @base --name work");
  run("work", "echo text >/root/note");
  await open(page, "work", "Files");
  for (const link of ["root/", "note"]) await follow(page, link);
  await expect(page.getByLabel("Content")).toHaveText("text");

  // An agent that stops ends its calls without an error.
  await page.route("**/*GuestService/Exec", async (route) => {
    const lines = (await (await route.fetch()).text()).split(/(?<=\n)/);
    await route.fulfill({ body: lines.filter((line) => !line.includes('"end"')).join("") });
  });
  await page.getByRole("button", { name: "Download /root/note" }).click();
  await page.getByRole("dialog").locator("[type=submit]").click();
  await expect(page.getByRole("dialog").getByRole("alert")).toContainText("broke");
});

test("temporary forks stay out of the tree, and Operations says what was asked for", async ({ page }) => {
  fp("fork @base --name work");
  await page.goto(fp("open"));
  const dryRun = spawn(process.env.FPAGENT ?? "fpagent", ["exec", "work", "--in-fork", "--", "sleep", "600"]);
  try {
    await expect.poll(() => names("vm")).toHaveLength(2);
    fp("fork @base --name later");
    await expect(card(page, "later")).toBeVisible();
    await expect(page.locator(".branch.vm")).toHaveCount(2);
  } finally {
    dryRun.kill("SIGINT");
    await once(dryRun, "exit");
  }

  fp("diff work");
  fp("vm suspend work");
  fp("vm resume work");
  await follow(page, "Operations");
  const rows = page.getByLabel("Operations", { exact: true }).getByRole("row");
  await expect(rows.nth(1)).toContainText(/^resumework/);
  await expect(rows.filter({ hasText: /^diffwork/ }).first()).toContainText("2 of 2");
  await expect(rows.filter({ hasText: "1 of 2" })).toHaveCount(0);
  await inspect(page, "operations");
});

test("another owner's VM has that owner in its name", async ({ page }) => {
  fp("fork @base --name web");
  fp("fork @base --name web --owner ann");
  await open(page, "ann/web");
  await expect(card(page, "web")).toHaveCount(1);
  await expect(page.getByRole("heading", { name: "ann/web" })).toBeVisible();
  await inspect(page, "owners");
});
