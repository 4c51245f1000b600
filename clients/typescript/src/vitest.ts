/** Vitest's `test`, with the fixture `stack`. */

import { dirname } from "node:path";
import { test as base, beforeEach, type TestAPI } from "vitest";
import { type Stack, withStack } from "./stack.js";

export type { Stack };

// Vitest counts a fixture's time as that of its first user, so a hook waits for the build and for the fork.
beforeEach<{ stack: Stack }>(({ stack }) => void stack, 3_600_000);

export const test: TestAPI<{ stack: Stack }> = base.extend<{ stack: Stack }>({
  // The machine outlives the fixture, because a teardown can still fail. Vitest then skips those of earlier fixtures.
  stack: async ({ task, onTestFinished }, use) => {
    const started = Promise.withResolvers<Stack>();
    const finished = Promise.withResolvers<void>();
    const ended: Promise<void> = withStack(dirname(task.file.filepath), async (stack) => {
      started.resolve(stack);
      onTestFinished(() => {
        finished.resolve();
        return ended;
      }, 120_000);
      await finished.promise;
      return task.result?.state !== "fail";
    });
    ended.catch(started.reject);
    await use(await started.promise);
  },
});
