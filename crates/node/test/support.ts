import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { after } from "node:test";
import { setTimeout as pause } from "node:timers/promises";

import { connect, setLogger } from "swarmmq";
import { startCluster } from "swarmmq/testing";

/** The checkout, for its pages. */
export const ROOT = process.env.SWARMMQ_TEST_ROOT!;
/** Below it, programs find the installed packages. */
export const PROJECT = join(import.meta.dirname, "../../..");
const PATIENCE_MS = 60_000;

/** A cluster and a client for all tests of one file. */
export async function setUp(nodes = 1) {
  const cluster = await startCluster({ nodes });
  const client = await connect(cluster.url);
  const warnings: string[] = [];
  setLogger({ warn: (text) => warnings.push(text) });
  after(async () => {
    await client.close();
    await cluster.close();
  });
  let addresses = 0;
  return {
    cluster,
    client,
    warnings,
    newAddress: () => `test.a${++addresses}`,
    /** The reasons of the dead letters of an address, once there are that many. */
    deadReasons: async (address: string, count = 1) => {
      const groups = async () => Object.values((await client.addressInfo(address)).groups);
      await until(async () => (await groups()).some((it) => it.deadLettered >= count));
      return (await client.peek(`${address}.dlq`)).map((it) =>
        it.deadReason!.replace("group default: ", ""),
      );
    },
    /** Waits until the group has settled all. */
    settled: (address: string, group = "default") =>
      until(async () => (await client.addressInfo(address)).groups[group]?.lagMessages === 0),
    start: (source: string, ...options: string[]) =>
      startNode([...options, writeProgram(source)], cluster.environment),
  };
}

export async function until(holds: () => unknown) {
  const end = Date.now() + PATIENCE_MS;
  while (!(await holds())) {
    assert.ok(Date.now() < end, `still not so: ${String(holds)}`);
    await pause(20);
  }
}

export function aborted(signal: AbortSignal) {
  return signal.aborted ? Promise.resolve() : once(signal, "abort");
}

export function newDirectory() {
  return mkdtempSync(join(PROJECT, "scratch-"));
}

export function writeProgram(source: string, name = "program.ts") {
  const file = join(newDirectory(), name);
  writeFileSync(file, source);
  return file;
}

export function startNode(words: string[], variables: object, cwd = PROJECT) {
  return startProcess(process.execPath, words, variables, cwd);
}

/** Disposing of it kills the process. */
export function startProcess(program: string, words: string[], variables: object, cwd = PROJECT) {
  const env = { ...process.env, ...variables, NODE_TEST_CONTEXT: undefined };
  const child = spawn(program, words, { env, cwd });
  const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
  let errors = "";
  child.stderr.on("data", (chunk) => (errors += chunk));
  const exit = once(child, "close").then(([code, signal]) => code ?? signal);
  return {
    child,
    exit,
    errors: () => errors,
    async line() {
      const { done, value } = await lines.next();
      if (done) assert.fail(`the program has ended with ${await exit}: ${errors}`);
      return value;
    },
    /** Waits for a successful end, and returns the lines that were not read. */
    async rest() {
      const rest = await Array.fromAsync(lines);
      assert.equal(await exit, 0, `${errors}${rest.join("\n")}`);
      return rest;
    },
    [Symbol.dispose]: () => void child.kill("SIGKILL"),
  };
}
