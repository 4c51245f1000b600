import { defineConfig } from "@playwright/test";

export default defineConfig({
  testDir: "tests",
  outputDir: "../../../target/console",
  reporter: "list",
  workers: 1,
  timeout: 240_000,
  expect: { timeout: 30_000 },
  projects: [
    { name: "tests", testMatch: "*.spec.ts", testIgnore: "daily/**" },
    { name: "daily", testMatch: "daily/*.spec.ts", outputDir: "../../../target/console-daily" },
    { name: "bench", testMatch: "bench.ts" },
    { name: "readme", testMatch: "readme.ts" },
  ],
  use: {
    baseURL: process.env.FORKYPIG_URL,
    viewport: { width: 1440, height: 820 },
    actionTimeout: 30_000,
    screenshot: "only-on-failure",
    launchOptions: {
      executablePath: "/usr/bin/chromium",
      args: ["--no-proxy-server", "--host-resolver-rules=MAP *localhost 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
    },
  },
});
