// The driver for BullMQ. It gets a load of `load.py`, and talks as `trial.py` describes.

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import process from "node:process";
import { createInterface } from "node:readline";

const { FlowProducer, Queue, Worker } = createRequire(process.env.BREADTH_PACKAGE)("bullmq");

const BULK_JOBS = 1000;
const WARM_UP_JOBS = 2000;
const connection = { host: "127.0.0.1", port: Number(process.env.BREADTH_PORT) };
const load = JSON.parse(process.argv[2]);
const data = { text: "x".repeat(load.body_bytes - '{"text":""}'.length) };
const isSending = ["send", "enqueue"].includes(load.work);
const keepsRecords = ["result", "typed"].includes(load.work);

function options(number) {
  return {
    removeOnComplete: !keepsRecords,
    ...(load.delay_ms && { delay: load.delay_ms }),
    ...(load.names !== "none" && { jobId: `name-${number}` }),
    ...(load.work === "retry" && { attempts: 2 }),
  };
}

async function add(queue, next, count) {
  if (load.work === "send") {
    for (let number = 0; number < count; number++) await queue.add("job", data, options(number));
    return count;
  }
  const job = (number) => ({ name: "job", queueName: queue.name, data, opts: options(number) });
  const jobs = Array.from({ length: count }, (_, number) => job(number));
  if (load.work === "batch") {
    const flows = new FlowProducer({ connection });
    await flows.add({ name: "callback", queueName: next.name, data, children: jobs });
    await flows.close();
    return count;
  }
  let added = 0;
  while (added < count) added += (await queue.addBulk(jobs.slice(added, added + BULK_JOBS))).length;
  return added;
}

function work(worker, count) {
  const { promise, resolve, reject } = Promise.withResolvers();
  let completed = 0;
  worker.on("completed", () => ++completed === count && resolve(completed));
  worker.on("error", reject).run().catch(reject);
  return promise;
}

async function run(name, count, pause) {
  const [queue, next] = [name, `${name}-next`].map((own) => new Queue(own, { connection }));
  const handle = async (job) => {
    if (load.work === "retry" && job.attemptsMade === 0) throw new Error("the first attempt");
    // Without the id, a retry would add a second one.
    if (load.work === "follow-up") await next.add("job", job.data, { jobId: `after-${job.id}` });
    return load.work === "result" ? job.data : undefined;
  };
  const worker = new Worker(name, handle, { connection, concurrency: load.slots, autorun: false });
  await Promise.all([queue, next, worker].map((client) => client.waitUntilReady()));
  if (!isSending) await add(queue, next, count);

  await pause("ready");
  await pause(`done ${await (isSending ? add(queue, next, count) : work(worker, count))}`);

  await worker.close();
  assert.equal(await queue.count(), isSending ? count : 0);
  assert.equal(await queue.getCompletedCount(), keepsRecords ? count : 0);
  assert.equal(await next.getWaitingCount(), { "follow-up": count, batch: 1 }[load.work] ?? 0);
  for (const used of [next, queue]) await used.obliterate({ force: true });
  await Promise.all([queue.close(), next.close()]);
}

const input = createInterface({ input: process.stdin });
const lines = input[Symbol.asyncIterator]();
// V8 compiles the hot paths during a first run, as it has in a worker that runs for long.
await run(`${load.address}-warm-up`, Math.min(load.count, WARM_UP_JOBS), async () => {});
await run(load.address, load.count, async (line) => {
  process.stdout.write(`${line}\n`);
  assert.ok(!(await lines.next()).done, "the benchmark has exited");
});
input.close();
