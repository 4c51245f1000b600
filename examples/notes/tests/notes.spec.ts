// Each test's browser sees its own localhost:8000.
import { expect, test } from "forkypig/playwright";

test.describe.configure({ mode: "parallel" });

for (const text of ["milk", "eggs", "tea", "rice"]) {
  test(`${text} is the only note`, async ({ page }) => {
    await page.goto("http://localhost:8000/");
    await page.getByLabel("Note").fill(text);
    await page.getByRole("button").click();
    await expect(page.getByRole("listitem")).toHaveText([text]);
  });
}
