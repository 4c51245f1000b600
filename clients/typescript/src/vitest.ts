/** Vitest's `test`, with the fixture `stack`. */

import { dirname } from "node:path";
import { test as base, beforeAll, expect, type TestAPI } from "vitest";
import { type Stack, withStack } from "./stack.js";

export type { Stack };

// Vitest counts a fixture's time as its test's, so the build must come before that.
beforeAll(() => withStack(dirname(expect.getState().testPath ?? ""), async () => true), 3_600_000);

export const test: TestAPI<{ stack: Stack }> = base.extend<{ stack: Stack }>({
  stack: ({ task }, use) =>
    withStack(dirname(task.file.filepath), async (stack) => {
      await use(stack);
      return task.result?.state !== "fail";
    }),
});
