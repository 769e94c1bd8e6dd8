/**
 * The driver of `bench/breadth` for the npm package. It gets a load of `load.py`, and talks as
 * `trial.py` describes. Each work returns the operations that it has counted.
 */

import assert from "node:assert/strict";
import { createInterface } from "node:readline";

import { connect, type Job, type NewJob, type Queue, Retry, setLogger } from "swarmmq";

interface Load {
  work: string;
  count: number;
  slots: number;
  body_bytes: number;
  delay_ms: number;
  names: "none" | "new" | "replace";
  groups: number;
  address: string;
}

/** As many as BullMQ gets, so that V8 compiles the hot paths. */
const WARM_UP_JOBS = 2000;

const load = JSON.parse(process.argv[2] ?? "") as Load;
const data = { text: "x".repeat(load.body_bytes - '{"text":""}'.length) };
const input = createInterface({ input: process.stdin });
const lines = input[Symbol.asyncIterator]();
await using client = await connect();
const next = client.queue(`${load.address}-next`, { keep: 0 });
// A retry is logged. No other driver writes a line for it.
if (load.work === "retry") setLogger({ warn() {} });

async function pause(line: string): Promise<void> {
  process.stdout.write(`${line}\n`);
  assert.ok(!(await lines.next()).done, "the benchmark has exited");
}

function* jobs(count: number): Generator<NewJob<unknown>> {
  for (let number = 0; number < count; number++) {
    const job: NewJob<unknown> = { data };
    if (load.delay_ms) job.delay = load.delay_ms;
    if (load.names !== "none") job.dedupKey = String(number);
    if (load.names === "replace") job.replace = true;
    yield job;
  }
}

async function send(queue: Queue, count: number): Promise<number> {
  for (const job of jobs(count)) await queue.send(job.data);
  return count;
}

async function enqueue(queue: Queue, count: number): Promise<number> {
  return (await queue.sendMany(jobs(count))).length;
}

async function receive({ address }: Queue, count: number): Promise<number> {
  const acknowledgements: Promise<void>[] = [];
  for (let number = 0; number < load.groups; number++) {
    const group = number === 0 ? "default" : `group-${number}`;
    await using consumer = await client.subscribe(address, { group });
    for await (const message of consumer) {
      if (acknowledgements.push(message.ack()) % count === 0) break;
    }
    await Promise.all(acknowledgements);
  }
  return acknowledgements.length;
}

async function handle(job: Job): Promise<unknown> {
  if (load.work === "retry" && job.attempt === 1) throw new Retry("the first", { delay: 0 });
  if (load.work === "follow-up") await job.send(next, job.data);
  return load.work === "result" ? job.data : undefined;
}

async function work(queue: Queue, count: number, handler = handle): Promise<number> {
  const stop = new AbortController();
  let counted = 0;
  const worker = queue.run({ concurrency: load.slots, signal: stop.signal }, async (job) => {
    const result = await handler(job);
    if (++counted === count) stop.abort();
    return result;
  });
  await worker.closed;
  return counted;
}

async function workAndWait(queue: Queue, count: number): Promise<number> {
  const counted = await work(queue, count);
  const expected = { "follow-up": count, batch: 1 }[load.work] ?? 0;
  let stored = 0;
  while (stored < expected) stored = (await client.addressInfo(next.address)).messages;
  return counted;
}

async function request({ address }: Queue, count: number): Promise<number> {
  const producer = client.producer();
  const body = JSON.stringify(data);
  await using consumer = await client.subscribe(address);
  consumer.run({ concurrency: load.slots }, (it) => producer.reply(it, it.body));
  let replies = 0;
  const requestShare = async (_: unknown, first: number): Promise<void> => {
    for (let number = first; number < count; number += load.slots) {
      assert.equal(String((await client.request(address, body)).body), body);
      replies++;
    }
  };
  await Promise.all(Array.from({ length: load.slots }, requestShare));
  return replies;
}

async function warmUp(): Promise<void> {
  const queue = client.queue(`${load.address}-warm-up`, { keep: 0 });
  await queue.sendMany(Array.from({ length: WARM_UP_JOBS }, () => ({ data: { text: "x" } })));
  await work(queue, WARM_UP_JOBS, () => Promise.resolve());
  await client.removeAddress(queue.address);
}

const run = { send, enqueue, receive, request }[load.work] ?? workAndWait;
await warmUp();
await pause("ready");
await pause(`done ${await run(client.queue(load.address, { keep: 0 }), load.count)}`);
input.close();
