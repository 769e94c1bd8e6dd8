/** Builds the package in its place. npm runs this when it installs the package from git. */

import { execFileSync } from "node:child_process";
import { copyFileSync, mkdirSync } from "node:fs";
import { join } from "node:path";

import { platform } from "../lib/platform.ts";

interface CargoMessage {
  target?: { name: string };
  filenames?: string[];
}

const root = join(import.meta.dirname, "..");
const profile = process.env.SWARMMQ_BUILD_PROFILE ?? "release";
const output = execFileSync(
  "cargo",
  ["build", "--locked", "--profile", profile, "--message-format", "json-render-diagnostics"],
  { cwd: root, encoding: "utf8", maxBuffer: Infinity, stdio: ["ignore", "pipe", "inherit"] },
);
const messages = output.trimEnd().split("\n");
const built = messages.map((line) => JSON.parse(line) as CargoMessage);
const library = built.find(({ target }) => target?.name === "swarmmq_node")?.filenames?.[0];
if (library === undefined) throw new Error("cargo has built no native module");

mkdirSync(join(root, "native"), { recursive: true });
copyFileSync(library, join(root, "native", `${platform()}.node`));
execFileSync(join(root, "node_modules/.bin/tsc"), { cwd: root, stdio: "inherit" });
