/**
 * Packs the npm packages from binaries that are built already, and prints their files.
 *
 *     node pack.ts OUT [--addon [PLATFORM=]FILE]... [--server [PLATFORM=]FILE]...
 *
 * All addons go into one package `swarmmq`. Each server becomes a package `swarmmq-server`. A
 * platform has a name such as `linux-x64-gnu`, and is by default that of this process.
 */

import { execFileSync } from "node:child_process";
import fs from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { parseArgs } from "node:util";

import manifest from "../package.json" with { type: "json" };
import { platform } from "../lib/platform.ts";

const ROOT = join(import.meta.dirname, "..");
const SOURCES = ["lib", "LICENSE", "README.md", "package-lock.json", "tsconfig.json"];

function run(directory: string, program: string, ...words: string[]): void {
  execFileSync(program, words, { cwd: directory, stdio: ["ignore", "ignore", "inherit"] });
}

function platformAndFile(argument: string): [string, string] {
  const [, name = platform(), file = ""] = /^(?:([a-z\d-]+)=)?(.*)$/s.exec(argument) ?? [];
  return [name, file];
}

/** `fill` puts the files into an empty directory. */
function pack(file: string, fields: object, fill: (directory: string) => void): void {
  using directory = fs.mkdtempDisposableSync(join(tmpdir(), "swarmmq-pack-"));
  fs.writeFileSync(join(directory.path, "package.json"), `${JSON.stringify(fields, null, 2)}\n`);
  fill(directory.path);
  run(directory.path, "npm", "pack", "--silent");
  const [packed = ""] = fs.globSync("*.tgz", { cwd: directory.path });
  fs.copyFileSync(join(directory.path, packed), file);
  console.log(file);
}

function packClient(out: string, addons: string[]): void {
  const { scripts: _, ...fields } = manifest;
  pack(join(out, `swarmmq-${manifest.version}.tgz`), fields, (directory) => {
    for (const name of SOURCES) {
      fs.cpSync(join(ROOT, name), join(directory, name), { recursive: true });
    }
    for (const [name, file] of addons.map(platformAndFile)) {
      fs.cpSync(file, join(directory, "native", `${name}.node`));
    }
    run(directory, "npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund");
    run(directory, "node_modules/.bin/tsc");
  });
}

function packServer(out: string, [name, file]: [string, string]): void {
  const [os, cpu] = name.split("-");
  const fields = {
    name: "swarmmq-server",
    version: manifest.version,
    description: "The program `swarmmq`, for tests and local clusters",
    license: manifest.license,
    bin: { swarmmq: "swarmmq" },
    os: [os],
    cpu: [cpu],
  };
  pack(join(out, `swarmmq-server-${manifest.version}-${name}.tgz`), fields, (directory) => {
    fs.cpSync(join(ROOT, "LICENSE"), join(directory, "LICENSE"));
    fs.cpSync(file, join(directory, "swarmmq"));
    fs.chmodSync(join(directory, "swarmmq"), 0o755);
  });
}

const files = { type: "string", multiple: true } as const;
const { values, positionals } = parseArgs({
  options: { addon: files, server: files },
  allowPositionals: true,
});
const [out, ...others] = positionals.map((path) => resolve(path));
if (out === undefined || others.length > 0) throw new Error("name one directory for the packages");
fs.mkdirSync(out, { recursive: true });
if (values.addon) packClient(out, values.addon);
for (const server of values.server ?? []) packServer(out, platformAndFile(server));
