// Bundles the console into dist/, which the gateway embeds. With --check, fails if dist/ does not match the source.

import { mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { build } from "esbuild";

const { outputFiles, metafile } = await build({
  entryPoints: ["src/main.tsx", "src/xterm.ts", "src/index.html", "src/icon.svg"],
  loader: { ".html": "copy", ".svg": "copy" },
  plugins: [
    {
      name: "lazy terminal",
      setup: (bundler) =>
        bundler.onResolve({ filter: /^\.\.\/xterm$/ }, () => ({ path: "./xterm.js", external: true })),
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

mkdirSync("dist", { recursive: true });
for (const { path, text } of [...outputFiles, { path: "dist/licenses.txt", text: licenses.join("\n") }]) {
  if (!process.argv.includes("--check")) writeFileSync(path, text);
  else if (readFileSync(path, "utf8") !== text) throw new Error(`${path} is outdated: run "npm run build"`);
}
