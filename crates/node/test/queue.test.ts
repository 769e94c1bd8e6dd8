import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";

import {
  DeadLetter,
  type Job,
  JobCancelledError,
  JobFailedError,
  NoSuchJobError,
  RecordGoneError,
  Retry,
} from "swarmmq";
import * as v from "valibot";
import * as z from "zod";

import { aborted, setUp, until } from "./support.ts";

const { client, deadReasons, newAddress, settled, warnings } = await setUp();

test("a job has a result and a record, and can be found by id and name", async () => {
  const sums = client.queue<{ terms: number[] }, number>(newAddress());
  const sent = await sums.send({ terms: [1, 2] }, { dedupKey: "first" });
  assert.equal((await sent.record()).state, "waiting");
  assert.equal((await sums.send({ terms: [] }, { dedupKey: "first" })).deduplicated, true);
  await using _worker = sums.run(({ data }) => data.terms.reduce((a, b) => a + b));

  assert.equal(await sent.result(), 3);
  assert.equal(await (await sums.find(sent.id)).result(), 3);
  const record = await (await sums.find({ dedupKey: "first" })).record();
  assert.deepEqual([record.state, record.result, record.hasEnded], ["succeeded", 3, true]);
  assert.equal(record.keptUntil!.getTime() - record.endedAt!.getTime(), 86_400_000);
  assert.equal((await client.addressInfo(sums.address)).order, "none");
  await assert.rejects(sums.find({ dedupKey: "second" }), NoSuchJobError);
});

test("results that are empty or false come back as they were", async () => {
  const results = [undefined, null, false, 0, ""];
  const queue = client.queue<number>(newAddress());
  await using _worker = queue.run(({ data }) => results[data]);
  const sent = await queue.sendMany(results.map((_, data) => ({ data })));
  assert.deepEqual(await Promise.all(sent.map((it) => it.result())), results);
});

test("a job without a record says so, and a wait can be aborted", async () => {
  const queue = client.queue(newAddress(), { keep: 0 });
  const sent = await queue.send({});
  await assert.rejects(sent.result({ signal: AbortSignal.timeout(50) }), { name: "TimeoutError" });
  await using _worker = queue.run(() => 1);
  await assert.rejects(sent.result(), RecordGoneError);
});

test("failures are retried, and their reasons have no text of an error", async () => {
  const queue = client.queue(newAddress(), { attempts: 5, backoff: 1 });
  const thrown = [new TypeError("card 4111"), "card 4111", new Retry("busy", { delay: 0 })];
  await using _worker = queue.run(({ attempt }) => {
    throw thrown[attempt - 1] ?? new DeadLetter("hopeless");
  });
  const sent = await queue.send({});
  await assert.rejects(sent.result(), JobFailedError);
  assert.deepEqual(
    (await sent.record()).attempts.map(({ reason }) => reason),
    [
      "the handler threw TypeError",
      "the handler threw a value of the type string",
      "busy",
      "hopeless",
    ],
  );
  assert.ok(warnings.some((it) => it.includes("TypeError: card 4111")));
});

test("a step runs once, and only the successful attempt sends its follow-up", async () => {
  const invoices = client.queue<{ payment: number }>(newAddress());
  const charges = client.queue(newAddress(), { backoff: 1 });
  let payments = 0;
  await using _worker = charges.run(async (job) => {
    const payment = await job.step("pay", () => ++payments);
    assert.equal(await job.step("mail", () => undefined), undefined);
    await job.send(invoices, { payment }, { dedupKey: `attempt-${job.attempt}` });
    if (job.attempt === 1) throw new Error("after the follow-up");
  });
  await charges.send({});
  await invoices.find({ dedupKey: "attempt-2" }, { wait: true });
  const stored = await client.peek(invoices.address);
  assert.deepEqual([payments, stored.map((it) => it.json())], [1, [{ payment: 1 }]]);
});

test("a follow-up that is not awaited is stored, or fails its job", async () => {
  const next = client.queue(newAddress());
  const invalid = client.queue("no spaces");
  const queue = client.queue<string>(newAddress(), { attempts: 1 });
  await using _worker = queue.run(async (job) => {
    if (job.data === "good") void job.send(next, 1, { dedupKey: "good" });
    if (job.data === "late") void job.send(invalid, 1);
    if (job.data === "caught") await job.send(invalid, 1).catch(() => undefined);
    if (job.data === "in a step") await job.step("a", () => job.send(next, 2));
    if (job.data === "early") {
      void job.send(next, NaN);
      await job.progress(1);
    }
  });
  const kinds = ["good", "caught", "late", "early", "in a step"];
  const sent = await queue.sendMany(kinds.map((data) => ({ data })));
  const records = await Promise.all(sent.map((it) => it.wait()));
  assert.deepEqual(
    records.map(({ state }) => state),
    ["succeeded", "succeeded", "dead", "dead", "dead"],
  );
  await next.find({ dedupKey: "good" }, { wait: true });
  assert.equal((await client.addressInfo(next.address)).messages, 1);
});

test("progress can be watched, and a cancel aborts the handler", async () => {
  const queue = client.queue(newAddress());
  const reason = Promise.withResolvers();
  await using _worker = queue.run(async (job, signal) => {
    await job.progress({ percent: 50 });
    await aborted(signal);
    reason.resolve(signal.reason);
  });
  const sent = await queue.send({});
  let last;
  for await (const record of sent.watch()) {
    last = record.state;
    if (record.progress && !record.hasEnded) {
      assert.deepEqual(record.progress, { percent: 50 });
      await sent.cancel();
    }
  }
  assert.equal(last, "cancelled");
  assert.ok((await reason.promise) instanceof JobCancelledError);
});

test("a batch has one callback, and can grow", async () => {
  const parts = client.queue<number>(newAddress(), { keep: 0 });
  const summaries = client.queue<string, string | undefined>(newAddress());
  const done: number[] = [];
  await using _parts = parts.run(async (job) => {
    if (job.data === 0) await job.addToBatch(parts, 100);
    done.push(job.data);
  });
  await using _summaries = summaries.run((job) => job.batch);
  async function* jobs() {
    for (let number = 0; number < 20; number++) yield parts.bind(number);
  }
  const onSuccess = summaries.bind("ready", { dedupKey: "album" });
  const id = await client.sendBatch(jobs(), { onSuccess });
  const counts = (await Array.fromAsync(client.watchBatch(id, { every: 10 }))).at(-1)!;
  assert.deepEqual([counts.state, counts.succeeded, done.length], ["succeeded", 21, 21]);
  assert.equal(await (await summaries.find({ dedupKey: "album" }, { wait: true })).result(), id);
});

test("a batch fails if a job was not sent, or if it is not closed", async () => {
  const queue = client.queue(newAddress());
  const producer = client.producer();
  const first = await producer.batch();
  void first.send(queue.bind(1, { dedupKey: "not allowed" }));
  await assert.rejects(first.close(), JobFailedError);
  const second = await producer.batch();
  second[Symbol.dispose]();
  for (const { id } of [first, second]) {
    assert.equal((await client.waitForBatch(id)).state, "failed");
  }
});

test("a job hands in a batch", async () => {
  const parts = client.queue(newAddress());
  const albums = client.queue<number, string>(newAddress());
  await using _parts = parts.run(() => undefined);
  await using _albums = albums.run((job) => job.sendBatch([1, 2, 3].map((it) => parts.bind(it))));
  const id = await (await albums.send(3)).result();
  assert.equal((await client.waitForBatch(id)).succeeded, 3);
});

test("a schedule ticks, and can be read, paused, run and removed", async () => {
  const reports = client.queue<{ kind: string }>(newAddress());
  const { address } = reports;
  const tick = Promise.withResolvers<Date | undefined>();
  await using _worker = reports.run((job) => tick.resolve(job.tick));
  const job = reports.bind({ kind: "sales" }, { attempts: 2, headers: { a: "b" } });
  const info = await client.setSchedule("often", "* * * * * *", job, { zone: "Europe/Berlin" });
  assert.deepEqual([info.zone, info.next instanceof Date], ["Europe/Berlin", true]);
  assert.equal((await tick.promise)?.getMilliseconds(), 0);

  await client.pauseSchedule(address, "often");
  assert.equal((await client.schedules(address))[0]?.state, "paused");
  const template = await client.scheduleMessage(address, "often");
  assert.deepEqual([String(template.body), template.attempts], ['{"kind":"sales"}', 2]);
  await client.setSchedule("copy", "0 0 1 1 *", template);
  assert.equal((await client.job(await client.runSchedule(address, "often")).wait())?.failures, 0);
  await client.resumeSchedule(address, "often");
  await client.removeSchedule(address, "often");
  await assert.rejects(client.runSchedule(address, "often"), NoSuchJobError);
});

test("a process can hold a schedule until its signal aborts", async () => {
  const address = newAddress();
  await using consumer = await client.subscribe(address);
  const controller = new AbortController();
  const { signal } = controller;
  const ticking = client.producer().every("* * * * * *", { address, body: "x" }, { signal });
  assert.equal((await consumer.receive()).text(), "x");
  controller.abort();
  await assert.rejects(ticking, { name: "AbortError" });
});

test("equal data of a unique queue waits once", async () => {
  const queue = client.queue(newAddress(), { unique: true });
  const first = await queue.send({ a: 1, b: "ü" });
  assert.equal((await queue.send({ b: "ü", a: 1 })).id, first.id);
  assert.notEqual((await queue.send({ a: 2, b: "ü" })).id, first.id);
});

const SCHEMAS = {
  zod: z.object({ items: z.array(z.object({ stock: z.record(z.string(), z.number()) })) }),
  valibot: v.object({ items: v.array(v.object({ stock: v.record(v.string(), v.number()) })) }),
};

for (const [library, schema] of Object.entries(SCHEMAS)) {
  test(`data that fails a schema of ${library} is dead, with a reason that has none of it`, async () => {
    const queue = client.queue(newAddress(), { schema, order: "total" });
    const bad = { items: [{ stock: { anna: "4111" } }] };
    await assert.rejects(queue.send(bad as never), { name: "SchemaError", message: /anna/ });
    await client.queue(queue.address, { order: "total" }).sendMany([{ data: bad }, { data: {} }]);
    await using _worker = queue.run({ concurrency: 1 }, () => assert.fail("it must not run"));
    assert.deepEqual(await deadReasons(queue.address, 2), [
      "the data does not fit its schema at items.0.stock.*",
      "the data does not fit its schema at items",
    ]);
  });
}

test("a handler and a sender get the outputs of the schemas", async () => {
  const day = z.iso.datetime().transform(async (text) => new Date(text));
  const queue = client.queue(newAddress(), { schema: day, resultSchema: day });
  await using _worker = queue.run(({ data }) => (data.getTime() ? data.toISOString() : "never"));
  const sent = await queue.send("2027-01-02T00:00:00Z");
  assert.deepEqual(await sent.result(), new Date("2027-01-02"));
  await queue.send("1970-01-01T00:00:00Z");
  assert.deepEqual(await deadReasons(queue.address), ["the result does not fit its schema"]);
});

test("a worker runs as many jobs at a time as its concurrency says", async () => {
  const queue = client.queue(newAddress());
  await queue.sendMany(Array.from({ length: 700 }, () => ({ data: {} })));
  const gate = Promise.withResolvers<void>();
  let running = 0;
  let most = 0;
  await using _worker = queue.run({ concurrency: 300 }, async () => {
    most = Math.max(most, ++running);
    await gate.promise;
    running--;
  });
  await until(() => running === 300);
  gate.resolve();
  await settled(queue.address);
  assert.equal(most, 300);
});

test("a timeout is a failed attempt, also for a handler that ignores its signal", async () => {
  const queue = client.queue(newAddress(), { backoff: 1 });
  await using _worker = queue.run({ concurrency: 1, jobTimeout: 100 }, async (job, signal) => {
    if (job.attempt === 1) await aborted(signal);
    if (job.attempt === 2) await new Promise(() => {});
    return job.attempt;
  });
  assert.equal(await (await queue.send({})).result(), 3);
});

test("a stop lets a job finish within the grace time, and gives the other back", async () => {
  const queue = client.queue<string, number>(newAddress());
  const [quick, slow] = await queue.sendMany([{ data: "quick" }, { data: "slow" }]);
  const gate = Promise.withResolvers<void>();
  let started = 0;
  const worker = queue.run({ grace: "1s" }, async (job, signal) => {
    started++;
    await (job.data === "quick" ? gate.promise : aborted(signal));
    return -1;
  });
  await until(() => started === 2);
  const closing = worker.close();
  gate.resolve();
  await closing;
  await using _next = queue.run((job) => job.attempt);
  assert.deepEqual([await quick!.result(), await slow!.result()], [-1, 1]);
});

test("a worker can be stopped before it has started, and by its signal", async () => {
  const queue = client.queue(newAddress());
  await queue.run(() => undefined).close();
  await queue.run({ signal: AbortSignal.abort() }, () => undefined).closed;
  const controller = new AbortController();
  const worker = queue.run({ signal: controller.signal }, () => undefined);
  await worker.ready;
  controller.abort();
  await worker.closed;
  assert.equal((await client.addressInfo(queue.address)).groups.default?.consumers, 0);
});

test("a worker whose group is removed ends with the reason", async () => {
  const queue = client.queue(newAddress());
  const worker = queue.run(() => undefined);
  await worker.ready;
  await client.removeGroup(queue.address, "default");
  await assert.rejects(worker.closed, { code: "group_removed" });
});

test("a handler runs in the context of its worker, and not in that of a sender", async () => {
  const storage = new AsyncLocalStorage<string>();
  const queue = client.queue(newAddress());
  await using _worker = storage.run("worker", () => queue.run(() => storage.getStore()));
  const result = await storage.run("sender", async () => await (await queue.send({})).result());
  assert.equal(result, "worker");
});

test("fake timers do not stop the client", async (context) => {
  context.mock.timers.enable();
  const queue = client.queue(newAddress());
  await using _worker = queue.run(() => 1);
  assert.equal(await (await queue.send({})).result(), 1);
});

test("a follow-up after the end of its handler is logged, and rejects with the cause", async () => {
  const queue = client.queue(newAddress());
  const ended = Promise.withResolvers<Job>();
  await using _worker = queue.run((job) => ended.resolve(job));
  const sent = await queue.send({});
  await sent.result();
  const late = (await ended.promise).send(queue, {});
  assert.ok(warnings.some((it) => it.includes(`${sent.id} of ${queue.address} has ended before`)));
  await assert.rejects(late, { name: "LeaseLostError", message: /within the handler/ });
});

test("a slow schema does not reorder sends", async () => {
  const gate = Promise.withResolvers<boolean>();
  const schema = z.number().refine(async (number) => number > 1 || (await gate.promise));
  const queue = client.queue(newAddress(), { schema, order: "total" });
  const sends = [1, 2, 3].map((number) => queue.send(number));
  await client.status();
  gate.resolve(true);
  await Promise.all(sends);
  assert.deepEqual(
    (await client.peek(queue.address)).map((it) => it.json()),
    [1, 2, 3],
  );
});

test("the options of a job are merged with the defaults of its queue", async () => {
  const queue = client.queue(newAddress(), { delay: "1h", headers: { a: "1", b: "1" } });
  await queue.send({}, { at: new Date(1000), headers: [["b", "2"]] });
  await using consumer = await client.subscribe(queue.address);
  assert.equal([...(await consumer.receive()).headers].join(), "a,1,b,2");
});

test("a new queue can be limited, paused and counted, and still takes priorities", async () => {
  const queue = client.queue<string>(newAddress());
  const none = { waiting: 0, running: 0, delayed: 0, dead: 0, isPaused: false };
  assert.deepEqual(await queue.counts(), none);
  await queue.configure({ lease: "1m" });
  await queue.limit({ rate: { count: 1000, per: "1s" } });
  await queue.pause();
  await queue.sendMany([{ data: "dead", priority: "high" }, { data: "slow" }]);
  await queue.send("later", { delay: "1h" });
  assert.deepEqual(await queue.counts(), { ...none, waiting: 2, delayed: 1, isPaused: true });

  await queue.resume();
  const started = Promise.withResolvers<void>();
  await using worker = queue.run(async ({ data }, signal) => {
    if (data === "dead") throw new DeadLetter("no");
    started.resolve();
    await aborted(signal);
  });
  await Promise.all([started.promise, deadReasons(queue.address)]);
  assert.deepEqual(await queue.counts(), { ...none, running: 1, delayed: 1, dead: 1 });
  await worker.close({ now: true });
});

test("a job can be debounced again after it has run", async () => {
  const queue = client.queue<number, number>(newAddress(), { unique: true, replace: true });
  await using _worker = queue.run(({ data }) => data);
  for (const last of [2, 4]) {
    await queue.send(last - 1, { dedupKey: "search", delay: "1h" });
    assert.equal(await (await queue.send(last, { dedupKey: "search" })).result(), last);
  }
});
