// The Screen tab and the wall. The image `painter` paints a pixel for each key, and prints it on its console.

import { expect, type Locator } from "@playwright/test";
import { act, card, follow, fp, inspect, test } from "./support";

/** The number of pixels that are not black in the first row of a screen. The painter's pixels are two wide. */
const painted = (screen: Locator): Promise<number> =>
  screen.locator("canvas").evaluate((canvas: HTMLCanvasElement) => {
    const row = canvas.getContext("2d")?.getImageData(0, 0, 640, 1).data ?? [];
    return row.filter((red, at) => at % 4 === 0 && red + (row[at + 1] ?? 0) + (row[at + 2] ?? 0) > 0).length / 2;
  });

test.afterAll(() => fp("vm rm --force desk desk-1 desk-2"));

test("a screen is used in its tab, and its forks are watched on the wall", async ({ page }) => {
  fp("vm create desk --image painter --memory 64M --screen 640x480 --node node2 --wait");
  await expect.poll(() => fp("logs desk")).toBe(">");
  await page.goto(fp("open"));
  await card(page, "desk").click();
  await follow(page, "Screen");

  const screen = (name: string): Locator => page.getByRole("img", { name: `Screen of ${name}`, exact: true });
  await expect.poll(() => painted(screen("desk"))).toBe(1);
  await screen("desk").click();
  await page.keyboard.type("ab");
  await page.keyboard.press("Shift+KeyC");
  await expect.poll(() => fp("logs desk")).toBe(">abC");
  await expect.poll(() => painted(screen("desk"))).toBe(4);
  await inspect(page, "screen");

  await follow(page, "Screens of its forks");
  await act(page, "Fork desk", { "Number of forks": "3" });
  fp("input desk-2 type more");
  await expect.poll(() => painted(screen("desk-2"))).toBe(8);
  await expect.poll(() => painted(screen("desk-1"))).toBe(4);
  await inspect(page, "wall");

  // The process of a VM that is reset is a new one.
  fp("snapshot create desk before");
  fp("vm reset desk-2 --to before");
  await expect.poll(() => painted(screen("desk-2"))).toBe(4);

  await act(page, "Delete desk-3");
  await expect(screen("desk-3")).toHaveCount(0);
  await follow(page, "Open desk-1");
  await expect(page.getByRole("heading", { name: "desk-1" })).toBeVisible();
});
