/** For tests: a real cluster on this machine. */

/// <reference types="node" preserve="true" />
/// <reference lib="esnext.disposable" preserve="true" />

import { type ChildProcess, execFile, spawn } from "node:child_process";
import { existsSync } from "node:fs";
import { mkdtemp, rm } from "node:fs/promises";
import { findPackageJSON } from "node:module";
import type { Socket } from "node:net";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { promisify } from "node:util";

import { ConfigurationError } from "./errors.ts";

const COMMAND_MS_MAX = 120_000;
/** Its input ends with this process, however that ends. */
const CLEANER = 'read -r _; "$0" dev down --dir "$1"; rm -rf "$1"';

interface Described {
  keyring: string;
  nodes: { client: string; pid: number }[];
}

/**
 * Starts nodes with `swarmmq dev up`, by default one, on free ports and in a temporary directory.
 *
 * It needs the binary: that of the package `swarmmq-server`, or else `swarmmq` on the `PATH`.
 */
export async function startCluster(options?: { nodes?: number | undefined }): Promise<Cluster> {
  const cluster = new Cluster(findBinary(), await mkdtemp(join(tmpdir(), "swarmmq-")));
  try {
    await cluster.up(options?.nodes ?? 1);
  } catch (error) {
    await cluster.close();
    throw error;
  }
  return cluster;
}

function findBinary(): string {
  try {
    const manifest = findPackageJSON("swarmmq-server", import.meta.url);
    if (manifest !== undefined) return join(dirname(manifest), "swarmmq");
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== "ERR_MODULE_NOT_FOUND") throw error;
  }
  return "swarmmq";
}

/**
 * A cluster from {@link startCluster}. `close` stops its nodes and deletes their data, and so does
 * the end of this process. Nodes are numbered from 1.
 */
export class Cluster implements AsyncDisposable {
  /** For `connect`. */
  url = "";
  /** `SWARMMQ_SERVERS` and `SWARMMQ_KEYRING`, for programs that connect without a URL. */
  environment: Readonly<Record<string, string>> = {};
  readonly #binary: string;
  readonly #directory: string;
  readonly #cleaner: ChildProcess;

  /** @internal */
  constructor(binary: string, directory: string) {
    this.#binary = binary;
    this.#directory = directory;
    this.#cleaner = spawn("/bin/sh", ["-c", CLEANER, binary, directory], {
      stdio: ["pipe", "ignore", "ignore"],
      detached: true,
    });
    this.#cleaner.unref();
    (this.#cleaner.stdin as Socket).unref();
  }

  /** @internal */
  async up(nodes: number): Promise<void> {
    const described = await this.#dev("up", "--nodes", String(nodes));
    const servers = described.nodes.map(({ client }) => client).join(",");
    this.environment = { SWARMMQ_SERVERS: servers, SWARMMQ_KEYRING: described.keyring };
    this.url = `swarmmq://${servers}?keyring=${encodeURIComponent(described.keyring)}`;
  }

  /** Stops all nodes and deletes their data. */
  async close(): Promise<void> {
    if (existsSync(join(this.#directory, "cluster.json"))) await this.#dev("down");
    await rm(this.#directory, { recursive: true, force: true });
    this.#cleaner.kill("SIGKILL");
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** Kills a node with SIGKILL. */
  async kill(node: number): Promise<void> {
    await this.#dev("kill", String(node));
  }

  /** Starts a node again, and waits until it serves. */
  async start(node: number): Promise<void> {
    await this.#dev("start", String(node));
  }

  /** The process id of a running node, for other signals such as SIGSTOP. */
  async pid(node: number): Promise<number> {
    const pid = (await this.#dev("status")).nodes[node - 1]?.pid;
    if (typeof pid !== "number") throw new RangeError(`no node ${node} runs`);
    return pid;
  }

  /** Runs `swarmmq WORDS` against this cluster, and resolves to its output. */
  async command(...words: string[]): Promise<string> {
    // Settings for another cluster must not reach this one.
    const others = Object.entries(process.env).filter(([name]) => !name.startsWith("SWARMMQ_"));
    const env = { ...Object.fromEntries(others), ...this.environment };
    const options = { env, timeout: COMMAND_MS_MAX, maxBuffer: Infinity };
    const running = promisify(execFile)(this.#binary, words, options);
    running.child.stdin?.end();
    try {
      return (await running).stdout;
    } catch (cause) {
      if ((cause as NodeJS.ErrnoException).code !== "ENOENT") throw cause;
      const why = "a test cluster needs the binary `swarmmq`; install the package swarmmq-server";
      throw new ConfigurationError(why, "configuration", { cause });
    }
  }

  async #dev(...words: string[]): Promise<Described> {
    const output = await this.command("dev", ...words, "--dir", this.#directory, "--json");
    return JSON.parse(output.trimEnd().split("\n").at(-1) ?? "") as Described;
  }
}
