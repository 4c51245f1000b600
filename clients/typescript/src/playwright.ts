/** Playwright's `test`, with the fixture `stack`. Each test's `page` and `request` reach the localhost of its own stack. */

import { dirname } from "node:path";
import { test as base } from "@playwright/test";
import { type Stack, withStack } from "./stack.js";

export { expect } from "@playwright/test";
export type { Stack };

export const test = base.extend<{ stack: Stack }>({
  stack: [
    // biome-ignore lint/correctness/noEmptyPattern: Playwright reads a fixture's dependencies from this pattern.
    ({}, use, info) =>
      withStack(dirname(info.file), async (stack) => {
        await use(stack);
        return info.status === info.expectedStatus || info.status === "interrupted";
      }),
    // The first test waits for the build.
    { timeout: 0 },
  ],
  baseURL: ({ stack, baseURL }, use) => use(baseURL ?? stack.baseURL),
  proxy: ({ stack }, use) => use({ server: stack.proxy, bypass: "<-loopback>" }),
});
