// Bundles the console into dist/, which the gateway embeds. With --check, fails if dist/ does not match the source.

import { createHash } from "node:crypto";
import { mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { relative } from "node:path";
import { build } from "esbuild";

const { outputFiles, metafile } = await build({
  entryPoints: ["src/main.tsx", "src/xterm.ts", "src/novnc.ts", "src/index.html", "src/icon.svg"],
  loader: { ".html": "copy", ".svg": "copy" },
  plugins: [
    {
      name: "lazy libraries",
      setup: (bundler) =>
        bundler.onResolve({ filter: /^\.\.\/(xterm|novnc)$/ }, ({ path }) => ({
          path: `${path.slice(1)}.js`,
          external: true,
        })),
    },
  ],
  outdir: "dist",
  format: "esm",
  target: "es2023",
  legalComments: "none",
  bundle: true,
  minify: true,
  metafile: true,
  write: false,
});

const packages = new Set(
  Object.keys(metafile.inputs).flatMap((path) => path.match(/^node_modules\/(?:@[^/]+\/)?[^/]+/) ?? []),
);
const licenses = [...packages].sort().map((folder) => {
  const file = readdirSync(folder).find((name) => /^licen[cs]e/i.test(name));
  return `## ${folder.replace("node_modules/", "")}\n\n${readFileSync(`${folder}/${file}`, "utf8")}`;
});
// noVNC's own file only names its licences.
for (const file of ["docs/LICENSE.MPL-2.0", "vendor/pako/LICENSE"]) {
  const text = readFileSync(`node_modules/@novnc/novnc/${file}`, "utf8");
  licenses.push(`## @novnc/novnc/${file}\n\nThe source is at https://github.com/novnc/noVNC.\n\n${text}`);
}

const bundle = [...outputFiles, { path: "dist/licenses.txt", text: licenses.join("\n") }];

// With these checksums, deploy/test.sh notices an outdated bundle also on a machine without Node.js.
const sources = ["build.ts", "package-lock.json", "tsconfig.json", ...Object.keys(metafile.inputs).sort()]
  .filter((path) => !path.startsWith("node_modules/"))
  .map((path) => ({ path, text: readFileSync(path, "utf8") }));
const checksums = [...sources, ...bundle].map(
  ({ path, text }) => `${createHash("sha256").update(text).digest("hex")}  ${relative(".", path)}\n`,
);

mkdirSync("dist", { recursive: true });
for (const { path, text } of [...bundle, { path: "dist/SHA256SUMS", text: checksums.join("") }]) {
  if (!process.argv.includes("--check")) writeFileSync(path, text);
  else if (readFileSync(path, "utf8") !== text) throw new Error(`${path} is outdated: run "npm run build"`);
}
