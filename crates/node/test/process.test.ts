import assert from "node:assert/strict";
import { cpSync, mkdtempDisposableSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { test } from "node:test";

import { build } from "esbuild";

import { newDirectory, setUp, startNode, writeProgram } from "./support.ts";

const { client, cluster, deadReasons, newAddress, start } = await setUp();
const HEAD = `import { connect } from "swarmmq"; const client = await connect();`;

test("an idle client lets the process end, after the sends that nobody awaits", async () => {
  const address = newAddress();
  using program = start(`${HEAD}
    await client.subscribe("${newAddress()}");
    void client.queue("${address}").send(1);`);
  await program.rest();
  assert.equal((await client.addressInfo(address)).messages, 1);
});

test("no handle is left after close", async () => {
  using program = start(`
    import { connect } from "swarmmq";
    import { readdirSync } from "node:fs";
    async function use() {
      await using client = await connect();
      const queue = client.queue("${newAddress()}");
      queue.run(() => 1);
      await (await queue.send({})).result();
    }
    const count = () => readdirSync("/dev/fd").length;
    void [process.stdout, process.stderr];
    const resources = () => process.getActiveResourcesInfo().join();
    await new Promise(setImmediate);
    const atStart = resources();
    await use();
    const before = count();
    for (let turn = 0; turn < 10; turn++) await use();
    await new Promise(setImmediate);
    console.log(resources() === atStart, process.listenerCount("SIGTERM"), count() - before < 3);`);
  assert.deepEqual(await program.rest(), ["true 0 true"]);
});

function worker(address: string, before = "") {
  return `${HEAD} ${before}
    import { once } from "node:events";
    client.queue("${address}").run({ concurrency: 1 }, async () => {
      console.log("started");
      await once(process.stdin.resume(), "end");
      return "finished";
    });`;
}

/** The first job runs when the signal arrives, and ends when the worker has seen that. */
async function signalDuringJob(before: string) {
  const queue = client.queue(newAddress());
  const first = await queue.send(1);
  const program = start(worker(queue.address, before));
  assert.equal(await program.line(), "started");
  const second = await queue.send(2);
  program.child.kill("SIGTERM");
  // The signal is handled before the end of the input, which arrives later.
  await client.status();
  program.child.stdin.end();
  assert.equal(await first.result(), "finished");
  const exit = await program.exit;
  const { state, failures } = await second.record();
  assert.deepEqual([state, failures], ["waiting", 0]);
  return exit;
}

test("a worker keeps the process alive, and SIGTERM drains it", async () => {
  assert.equal(await signalDuringJob(""), 0);
});

test("after draining, SIGTERM still ends a process that something else keeps alive", async () => {
  assert.equal(await signalDuringJob("setInterval(() => {}, 1000);"), "SIGTERM");
});

test("a program that listens to SIGTERM decides when it ends", async () => {
  const listener = `process.once("SIGTERM", () => setTimeout(() => process.exit(7), 4000));`;
  assert.equal(await signalDuringJob(listener), 7);
});

test("a second signal gives the jobs back without a failed attempt", async () => {
  const queue = client.queue(newAddress());
  const sent = await queue.send(1);
  using program = start(`${HEAD}
    client.queue("${queue.address}").run({ grace: "1h" }, () => new Promise(() => console.log("started")));`);
  assert.equal(await program.line(), "started");
  program.child.kill("SIGTERM");
  program.child.kill("SIGINT");
  assert.equal(await program.exit, 0);
  const { state, failures } = await sent.record();
  assert.deepEqual([state, failures], ["waiting", 0]);
});

test("a worker that ends by an error which nobody awaits sets the exit code", async () => {
  using program = start(`${HEAD} client.queue("no spaces").run(() => 1);`);
  assert.equal(await program.exit, 1);
  assert.match(program.errors(), /^swarmmq: a worker has ended: InvalidError/);
});

test("the job of a blocked event loop goes to another worker, as a failed attempt", async () => {
  const queue = client.queue<null, number>(newAddress(), { backoff: 1 });
  await client.createAddress(queue.address, { order: "none", lease: "2s" });
  const sent = await queue.send(null);
  using program = start(`${HEAD}
    import { writeSync } from "node:fs";
    client.queue("${queue.address}").run(() => {
      writeSync(1, "started\\n");
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0);
    });`);
  assert.equal(await program.line(), "started");
  await using _worker = queue.run((job) => job.attempt);
  assert.equal(await sent.result(), 2);
});

test("a job that waits for several leases keeps its own", async () => {
  const queue = client.queue<null, number>(newAddress());
  await client.createAddress(queue.address, { order: "none", lease: "2s" });
  await using _worker = queue.run(async (job, signal) => {
    await new Promise((resolve) => setTimeout(resolve, 6000));
    signal.throwIfAborted();
    return job.message.redelivered ? -1 : 1;
  });
  assert.equal(await (await queue.send(null)).result(), 1);
});

test("threads have clients of their own, and one that is ended fails its job", async () => {
  const queue = client.queue<string, number>(newAddress(), { attempts: 1 });
  const thread = writeProgram(`${HEAD}
    import { parentPort, threadId } from "node:worker_threads";
    client.queue("${queue.address}").run({ concurrency: 1 }, async ({ data }) => {
      if (data === "end me") await new Promise(() => parentPort.postMessage("end me"));
      return threadId;
    });`);
  using program = start(`
    import { Worker } from "node:worker_threads";
    function replace() {
      const thread = new Worker(${JSON.stringify(thread)});
      thread.on("message", () => thread.terminate().then(replace));
    }
    replace();`);
  assert.equal(await (await queue.send("hello")).result(), 1);
  await queue.send("end me");
  assert.deepEqual(await deadReasons(queue.address), [
    "1 failed attempt: the thread of its handler has ended",
  ]);
  assert.equal(await (await queue.send("hello")).result(), 2);
  assert.equal(program.errors(), "");
});

test("a message that is collected without a settlement is a failed attempt", async () => {
  const address = newAddress();
  await client.producer().send(address, "x", { attempts: 1 });
  using _program = start(
    `${HEAD}
    globalThis.consumer = await client.subscribe("${address}");
    void globalThis.consumer.receive();
    setInterval(gc, 50);`,
    "--expose-gc",
  );
  assert.deepEqual(await deadReasons(address), ["1 failed attempt: dropped without a settlement"]);
});

const FIRST_JOB = `
  async function main() {
    await using client = await connect();
    const queue = client.queue("bundled");
    queue.run(({ data }) => data + 1);
    console.log(await (await queue.send(1)).result());
  }
  void main();`;

test("require loads the package", async () => {
  const file = writeProgram(`const { connect } = require("swarmmq"); ${FIRST_JOB}`, "old.cjs");
  using program = startNode([file], cluster.environment);
  assert.deepEqual(await program.rest(), ["2"]);
  assert.equal(program.errors(), "");
});

for (const format of ["cjs", "esm"] as const) {
  test(`a bundle in the format ${format} runs without node_modules`, async () => {
    const name = format === "cjs" ? "server.cjs" : "server.mjs";
    const outfile = join(newDirectory(), name);
    const banner = `import { createRequire } from "node:module"; const require = createRequire(import.meta.url);`;
    const { warnings } = await build({
      entryPoints: [writeProgram(`import { connect } from "swarmmq"; ${FIRST_JOB}`)],
      bundle: true,
      minify: true,
      platform: "node",
      format,
      outfile,
      loader: { ".node": "copy" },
      banner: { js: format === "esm" ? banner : "" },
    });
    assert.deepEqual(warnings, []);
    using elsewhere = mkdtempDisposableSync(join(tmpdir(), "swarmmq-bundle-"));
    cpSync(dirname(outfile), elsewhere.path, { recursive: true });
    using program = startNode([name], cluster.environment, elsewhere.path);
    assert.deepEqual(await program.rest(), ["2"]);
  });
}

test("an unsupported platform gets a sentence that names it", async () => {
  using program = start(`
    import { connect } from "swarmmq";
    Object.defineProperties(process, { platform: { value: "win32" }, arch: { value: "x64" } });
    await connect().catch((error) => console.log(error.name, error.code, error.message));`);
  assert.deepEqual(await program.rest(), [
    "ConfigurationError unsupported_platform this package has no native module that runs on " +
      "win32-x64: SwarmMQ runs on Linux and macOS, on x64 and arm64",
  ]);
});
