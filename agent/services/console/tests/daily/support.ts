// Each test in this directory begins without VMs, and forks the snapshot @base.

import { expect, type Locator, type Page } from "@playwright/test";
import { test as base, card, follow, fp } from "../support";

export const names = (kind: "vm" | "snapshot"): string[] =>
  JSON.parse(fp(`${kind} ls -o json`)).items.map(({ name }: { name: string }) => name);

export const test = base.extend({
  async page({ page }, use) {
    if (!names("snapshot").includes("base")) {
      fp("vm create base --image tiny --memory 256M --node node1 --wait --timeout 3m");
      fp("snapshot create base base");
      fp("vm rm --force base");
    }
    await use(page);
    await page.close();
    for (const { id } of JSON.parse(fp("vm ls -o json")).items)
      try {
        fp(`vm rm --force ${id}`);
      } catch (error) {
        // A temporary fork goes by itself.
        if (fp("vm ls -o json").includes(id)) throw error;
      }
  },
});

export const run = (vm: string, script: string): string => fp(`exec ${vm} -- sh -c`, script);

/** Like `run`, without a step in the VM's log. */
export const peek = (vm: string, script: string): string => fp(`exec ${vm} -e FORKYPIG_STEP= -- sh -c`, script);

export const view = (page: Page): Locator => page.locator(".view");

export async function open(page: Page, vm: string, tab = "Overview", link = fp("open")): Promise<void> {
  await page.goto(link);
  await card(page, vm).click();
  await follow(page, tab);
}

/** Waits for the terminal's prompt, and returns the shell's process id. */
export async function prompt(page: Page): Promise<string> {
  const screen = page.locator(".xterm-rows");
  await expect(screen).toContainText("#");
  await page.keyboard.type("echo pid=$$.\n");
  await expect(screen).toContainText(/pid=\d+\./);
  return /pid=(\d+)/.exec(await screen.innerText())?.[1] ?? "";
}
