// The cluster under test has three nodes and the image `tiny`. FPAGENT, FPAGENT_ADDR and FORKYPIG_URL lead to it.

import { execFileSync } from "node:child_process";
import { test as base, expect, type Locator, type Page } from "@playwright/test";
import axe from "axe-core";

/** Runs a command. `words` is split at spaces, and `more` is not. */
export const fp = (words: string, ...more: string[]): string =>
  execFileSync(process.env.FPAGENT ?? "fpagent", [...words.split(" "), ...more], {
    encoding: "utf8",
    stdio: "pipe",
  }).trim();

/** Fails at an exception in the page, and at a breach of its security policy. */
export const test = base.extend({
  async page({ page, context }, use) {
    // Serves the working files, which saves a build of the agent after each change.
    if (process.env.FP_CONSOLE_DIST)
      await context.route("**/console/*", (route) =>
        route.fulfill({ path: `dist/${route.request().url().split("/").at(-1)}` }),
      );
    const errors: string[] = [];
    page.on("pageerror", (error) => errors.push(String(error.stack)));
    page.on(
      "console",
      (message) => /Content Security Policy|Trusted/.test(message.text()) && errors.push(message.text()),
    );
    await use(page);
    expect(errors).toEqual([]);
  },
});

export const card = (page: Page, name: string): Locator =>
  page.getByRole("treeitem").and(page.getByTitle(name, { exact: true }));

export const follow = (page: Page, name: string): Promise<void> =>
  page.getByRole("link", { name, exact: true }).click();

/** Opens the dialog of an action, fills it in and confirms it. Returns the command that it has shown. */
export async function act(page: Page, name: string, fields: Record<string, string> = {}): Promise<string> {
  await page.getByRole("button", { name, exact: true }).click();
  const dialog = page.getByRole("dialog");
  for (const [label, value] of Object.entries(fields)) await dialog.getByLabel(new RegExp(`^${label}`)).fill(value);
  const command = await dialog.locator("code").innerText();
  await dialog.locator("[type=submit]").click();
  // Some actions wait for a boot.
  await expect(dialog).toHaveText([], { timeout: 120_000 });
  return command;
}

/** Runs the accessibility checker in both themes, and leaves screenshots in target/console. */
export async function inspect(page: Page, name: string): Promise<void> {
  if (!(await page.evaluate("'axe' in window"))) await page.evaluate(axe.source);
  for (const colorScheme of ["dark", "light"] as const) {
    await page.emulateMedia({ colorScheme });
    await page.screenshot({ path: `${test.info().project.outputDir}/${name}-${colorScheme}.png` });
    const violations = await page.evaluate<axe.Result[]>(
      "axe.run({ resultTypes: ['violations'] }).then((all) => all.violations)",
    );
    expect
      .soft(
        violations.map(({ id, nodes }) => `${id}: ${nodes[0]?.html} ${nodes[0]?.failureSummary}`),
        name,
      )
      .toEqual([]);
  }
}
