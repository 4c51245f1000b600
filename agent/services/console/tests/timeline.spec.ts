// The timeline of a VM with checkpoints.

import { expect } from "@playwright/test";
import { act, card, follow, fp, inspect, test } from "./support";

test.afterAll(() => fp("vm rm --force work branch board board-1"));

test("a step is compared, forked and undone", async ({ page }) => {
  fp("vm create work --image tiny --checkpoints --wait");
  fp("exec work -- sh -c", "echo 'port = 80' >/etc/app.conf; httpd -p 80 >/dev/null 2>&1");
  fp("exec work -- sh -c", "sed -i s/80/8080/ /etc/app.conf; killall httpd");
  expect(() => fp("exec work -- sh -c", "grep '<b>text</b>' /etc/app.conf")).toThrow();
  await page.goto(fp("open"));
  await card(page, "work").click();
  await follow(page, "Log");
  await expect(page.getByRole("button", { name: "<b>text</b>" })).toContainText("exit 1");

  await page.getByRole("button", { name: "sed -i" }).click();
  await expect(page.getByText("+port = 8080")).toBeVisible();
  await inspect(page, "timeline");
  await act(page, "Fork work~1", { Name: "branch" });
  await expect(card(page, "branch")).toBeVisible();

  await page.getByRole("button", { name: "httpd -p 80 >" }).click();
  expect(await act(page, "Return to work~2")).toBe("fpagent undo work work~2");
  await expect(page.getByRole("button", { name: "sed -i" })).toHaveCount(0);
  await act(page, "Redo work");
  await expect(page.getByRole("button", { name: "sed -i" })).toBeVisible();
});

test("a step shows its screen, and a snapshot leads to the screens of its forks", async ({ page }) => {
  fp("vm create board --image painter --memory 64M --screen 640x480 --checkpoints --wait");
  await expect.poll(() => fp("logs board")).toBe(">");
  fp("input board type abc");
  fp("snapshot tag board~0 typed");
  fp("fork @typed");
  await page.goto(fp("open"));
  await card(page, "board").click();
  await follow(page, "Log");

  await page.getByRole("button", { name: "type 3 characters" }).click();
  const screen = page.getByRole("img", { name: "Screen after this step" });
  await expect(screen).toBeVisible();
  const firstPixel = (canvas: HTMLCanvasElement): number[] => [
    ...(canvas.getContext("2d")?.getImageData(0, 0, 1, 1).data ?? []),
  ];
  expect(await screen.locator("canvas").evaluate(firstPixel)).not.toEqual([0, 0, 0, 255]);
  await inspect(page, "timeline-screen");

  await follow(page, "Open the snapshot");
  await follow(page, "Screens of its forks");
  await expect(page.getByRole("img", { name: "Screen of board-1" })).toBeVisible();
});
