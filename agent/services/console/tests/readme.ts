// Makes the transcript and the screenshot of the README: `deploy/console.sh readme`.

import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { expect } from "@playwright/test";
import { card, follow, fp, test } from "./support";

const README = "../../../README.md";
const COMMANDS = [
  "fpagent fork web@warm -n 2 --name try --checkpoints",
  "fpagent exec try-2 -- sh -c 'echo workers=8 >/etc/app.conf'",
  "fpagent exec try-2 -- killall httpd",
  "fpagent bisect try-2 -- wget -qO- 127.0.0.1",
  "fpagent undo try-2",
  "fpagent exec try-2 -- wget -qO- 127.0.0.1",
];

test.use({ viewport: { width: 1560, height: 630 }, deviceScaleFactor: 1.5 });

test("the first screen", async ({ page }) => {
  fp("vm create web --image tiny --node node1 --wait");
  fp("exec web -- sh -c", "echo workers=2 >/etc/app.conf");
  fp("exec web -- sh -c", "echo hello >/root/index.html; httpd -h /root >/dev/null 2>&1");
  fp("snapshot create web warm --replicas 3 --wait");
  const transcript = COMMANDS.map(
    (line) => `$ ${line}\n${execFileSync("sh", ["-c", line.replace("fpagent", "$FPAGENT")])}`,
  );
  writeFileSync(
    README,
    readFileSync(README, "utf8").replace(/(?<=```console\n).*?(?=```)/s, () => transcript.join("")),
  );

  for (const number of [1, 2, 3]) fp(`fork try-2 --name test-${number} --node node${number}`);
  for (const number of [2, 3]) fp(`fork @warm --name agent-${number} --node node${number}`);
  fp("vm suspend try-1");
  await page.goto(fp("open"));
  await card(page, "try-2").click();
  await follow(page, "Diff");
  await expect(page.getByText("+workers=8")).toBeVisible();
  await page.screenshot({ path: "../../../docs/console.png" });
});
