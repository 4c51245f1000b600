// A button does what its label says.

import { expect } from "@playwright/test";
import { act, card, fp, inspect } from "../support";
import { names, open, peek, run, test, view } from "./support";

test("Undo takes back the step that it stands under, and names all that goes", async ({ page }) => {
  fp("fork @base --name work --checkpoints");
  for (const script of ["echo kept >/root/note", "rm /root/note", "touch /root/later"]) run("work", script);
  await open(page, "work", "Log");
  await page.getByRole("button", { name: "rm /root/note" }).click();
  await page.getByRole("button", { name: /^Undo/ }).click();
  const dialog = page.getByRole("dialog");
  await expect.soft(dialog).toContainText("Takes back 2 steps: “rm /root/note”, “touch /root/later”.");
  await inspect(page, "undo");
  await dialog.locator("[type=submit]").click();
  await expect(dialog).toHaveCount(0);
  expect(peek("work", "ls /root")).toBe("note");
});

test("Reset offers named snapshots and the origin with their times, also after a suspension", async ({ page }) => {
  fp("fork @base --name work");
  run("work", "touch /root/saved");
  fp("snapshot create work saved");
  run("work", "touch /root/later");
  fp("vm suspend work");
  fp("vm resume work");
  await open(page, "work");
  await page.getByRole("button", { name: "Reset work" }).click();
  await expect(page.getByRole("option")).toHaveText([/^@saved, .*\d:\d\d/, /^@base, .*\d:\d\d/]);
  await inspect(page, "reset");
  await page.keyboard.press("Escape");
  expect(await act(page, "Reset work")).toBe("fpagent vm reset work --to @saved");
  expect(run("work", "ls /root")).toBe("saved");
});

test("a VM is paused, restarted, stopped and started", async ({ page }) => {
  fp("fork @base --name work");
  await open(page, "work");
  const reaches = async (verb: string, state: string): Promise<void> => {
    expect(await act(page, `${verb} work`)).toBe(`fpagent vm ${verb.toLowerCase()} work`);
    await expect(card(page, "work")).toContainText(state);
  };
  await reaches("Pause", "paused");
  await reaches("Resume", "running");
  await inspect(page, "verbs");
  run("work", "touch /root/kept /dev/lost");
  await reaches("Restart", "running");
  expect(run("work", "ls /root/kept /dev/lost 2>/dev/null || true")).toBe("/root/kept");
  await reaches("Stop", "stopped");
  await expect(page.getByRole("figure").first()).toContainText("–");
  await reaches("Start", "running");

  expect(await act(page, "Force stop work")).toBe("fpagent vm stop --force work");
  await expect(card(page, "work")).toContainText("stopped");
});

test("a snapshot is deleted, and its forks stay", async ({ page }) => {
  fp("fork @base --name parent");
  run("parent", "touch /root/inherited");
  fp("snapshot create parent used");
  fp("template tag used api:v1");
  fp("snapshot create parent unused");
  fp("fork @used --name child");
  for (const name of ["unused", "used"]) {
    await open(page, `@${name}`, "Overview", name === "unused" ? fp("open") : "/");
    await act(page, `Delete ${name}`);
    await expect(card(page, `@${name}`)).toHaveCount(0);
    expect(() => fp(`fork @${name}`)).toThrow();
  }
  expect(() => fp("fork @api:v1")).toThrow();
  expect(run("child", "ls /root")).toBe("inherited");
});

test("a fork whose answer is lost is not made twice", async ({ page }) => {
  fp("fork @base --name work");
  await open(page, "work");
  await page.route("**/*VmService/Fork", (route) => route.fetch().then(() => route.abort()), { times: 1 });
  await page.getByRole("button", { name: "Fork work" }).click();
  const dialog = page.getByRole("dialog");
  await dialog.locator("[type=submit]").click();
  await expect(dialog.getByRole("alert")).toContainText("does not answer");
  await inspect(page, "lost-answer");
  await dialog.locator("[type=submit]").click();
  await expect(dialog).toHaveCount(0);
  expect(names("vm").sort()).toEqual(["work", "work-1"]);
});

test("a dialog can be left while it works, and returns with an error", async ({ page }) => {
  fp("fork @base --name work");
  await open(page, "work");
  let release = (): void => {};
  const released = new Promise<void>((resolve) => {
    release = resolve;
  });
  await page.route("**/*SnapshotService/CreateSnapshot", (route) => released.then(() => route.continue()));
  await page.getByRole("button", { name: "Snapshot work" }).click();
  const dialog = page.getByRole("dialog");
  await dialog.getByLabel("Name").fill("base");
  await dialog.locator("[type=submit]").click();
  await dialog.getByRole("button", { name: "Close" }).click();
  await expect(dialog).toHaveCount(0);
  await act(page, "Pause work");
  await expect(view(page)).toBeVisible();
  release();
  await expect(dialog.getByRole("alert")).toContainText("base");
});
