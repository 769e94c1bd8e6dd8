import assert from "node:assert/strict";
import { test } from "node:test";
import { inspect } from "node:util";

import { connect, FailedError, LeaseLostError, PartlySentError } from "swarmmq";

import { setUp, until } from "./support.ts";

const { client, cluster, deadReasons, newAddress, settled } = await setUp();
const producer = client.producer();

test("a message arrives with all its parts, and is printed without them", async () => {
  const address = newAddress();
  const body = Uint8Array.of(0, 255, 10, 34);
  const headers = { source: "till-ü", ["__proto__"]: Uint8Array.of(200) };
  const receipt = await producer.send(address, body, { key: "secret", headers, ttl: "1h" });
  await using consumer = await client.subscribe(address);
  const message = await consumer.receive();

  assert.deepEqual([...message.body], [...body]);
  assert.equal(message.key?.toString(), "secret");
  assert.deepEqual(
    [...message.headers],
    [
      ["source", Buffer.from("till-ü")],
      ["__proto__", Buffer.of(200)],
    ],
  );
  assert.deepEqual(
    [message.id, message.offset, message.attempt, message.redelivered, message.ttl],
    [receipt.id, receipt.offset, 1, false, 3_600_000],
  );
  assert.ok(Math.abs(Date.now() - message.publishedAt.getTime()) < 60_000);
  assert.equal(inspect(message), `<Message ${receipt.id} of ${address}, 4 bytes>`);
  await message.ack();
  await assert.rejects(message.ack(), LeaseLostError);
  await settled(address);
});

test("sends that are not awaited keep their order and their bytes, beyond the window", async () => {
  const address = newAddress();
  await using narrow = client.producer({ inFlight: 7 });
  const reused = Buffer.alloc(4);
  const sends = Array.from({ length: 500 }, (_, number) => {
    reused.writeUInt32BE(number);
    return narrow.send(address, reused);
  });
  await Promise.all(sends);
  const stored = await client.peek(address, { messagesMax: 1000 });
  assert.deepEqual(
    stored.map((it) => it.body.readUInt32BE()),
    [...sends.keys()],
  );
});

test("closing a producer finishes the sends that wait for its window", async () => {
  const address = newAddress();
  const narrow = client.producer({ inFlight: 1 });
  const sends = ["a", "b", "c"].map((body) => narrow.send(address, body));
  await narrow.close();
  assert.equal((await Promise.all(sends)).length, 3);
});

test("a bulk keeps its order, and says what is stored after a failure", async () => {
  const address = newAddress();
  const bodies = Array.from({ length: 3000 }, (_, number) => String(number));
  const receipts = await producer.sendMany(bodies.map((body) => ({ address, body })));
  const stored = await client.peek(address, { messagesMax: 4000 });
  assert.deepEqual(
    stored.map((it) => [it.id, it.text()]),
    receipts.map(({ id }, index) => [id, bodies[index]]),
  );

  const mixed = [address, "no spaces", address].map((it) => ({ address: it, body: "x" }));
  const error = await producer.sendMany(mixed).catch((caught) => caught);
  assert.ok(error instanceof PartlySentError);
  assert.equal(error.outcome, "unknown");
  assert.deepEqual(
    error.outcomes.map(({ status }) => status),
    ["fulfilled", "rejected", "fulfilled"],
  );
  await assert.rejects(producer.sendMany(mixed.slice(1, 2)), { code: "invalid_name" });
});

test("a message of 15 MiB arrives whole", async () => {
  const address = newAddress();
  await client.createAddress(address, { messageBytesMax: 16 << 20 });
  const body = Buffer.alloc(15 << 20, "0123456789");
  await producer.send(address, body);
  await using consumer = await client.subscribe(address);
  assert.ok((await consumer.receive()).body.equals(body));
});

test("retry counts an attempt, release does not, and a dead letter can be redriven", async () => {
  const address = newAddress();
  await producer.send(address, "x");
  await using consumer = await client.subscribe(address);
  await (await consumer.receive()).release();
  const second = await consumer.receive();
  assert.deepEqual([second.attempt, second.redelivered], [1, true]);
  await second.retry("later", { delay: 0 });
  const third = await consumer.receive();
  assert.equal(third.attempt, 2);
  await third.deadLetter("cut \ud83d");
  assert.deepEqual(await deadReasons(address), ["cut \ufffd"]);
  assert.deepEqual(await client.redrive(address), { moved: 1, stayed: 0 });
  assert.equal(await (await consumer.receive()).redrives(), 1);
});

test("an aborted receive takes no message, whenever the abort comes", async () => {
  const address = newAddress();
  await using consumer = await client.subscribe(address);
  const bodies = Array.from({ length: 200 }, (_, number) => String(number));
  const sending = (async () => {
    for (const body of bodies) await producer.send(address, body);
  })();
  const received = [];
  let aborts = 0;
  while (received.length < bodies.length) {
    const controller = new AbortController();
    const receiving = consumer.receive({ signal: controller.signal });
    [setImmediate, queueMicrotask, setTimeout][aborts % 3]!(() => controller.abort("enough"));
    try {
      const message = await receiving;
      received.push(`${message.text()}/${message.attempt}`);
      await message.ack();
    } catch (reason) {
      assert.equal(reason, "enough");
      aborts++;
    }
  }
  await sending;
  assert.ok(aborts > 0);
  assert.deepEqual(
    received,
    bodies.map((body) => `${body}/1`),
  );
});

test("closing a consumer ends its loops, and releases what it holds", async () => {
  const address = newAddress();
  await producer.send(address, "x");
  const consumer = await client.subscribe(address);
  const held = [];
  const loops = [1, 2].map(async () => {
    for await (const message of consumer) held.push(message);
  });
  await until(() => held.length === 1);
  await consumer.close();
  await Promise.all(loops);
  await using next = await client.subscribe(address);
  assert.equal((await next.receive()).attempt, 1);
});

test("a consumer of a wildcard gets messages in numbers", async () => {
  await using consumer = await client.subscribe("many.>", { group: "audit", prefetch: 50 });
  await producer.sendMany(
    Array.from({ length: 40 }, (_, number) => ({ address: `many.n${number % 2}`, body: "x" })),
  );
  const sizes = [];
  for (let count = 0; count < 40; count += sizes.at(-1)!) {
    const messages = await consumer.receiveMany(16);
    sizes.push(messages.length);
    await Promise.all(messages.map((it) => it.ack()));
  }
  assert.ok(Math.max(...sizes) > 1 && Math.max(...sizes) <= 16, String(sizes));
});

test("a consumer whose group is removed fails with the reason", async () => {
  const address = newAddress();
  await using consumer = await client.subscribe(address);
  const receiving = assert.rejects(consumer.receive(), { code: "group_removed" });
  await client.removeGroup(address, "default");
  await receiving;
});

test("a pulled message is settled by its receipt, from another client", async () => {
  const address = newAddress();
  const puller = await client.puller(address);
  assert.deepEqual(await puller.receive({ timeout: 0 }), []);
  await producer.sendMany(["a", "b"].map((body) => ({ address, body })));
  const [a, b] = await puller.receive({ messagesMax: 5 });
  await using other = await connect(cluster.url);
  assert.equal(await other.setLease(a!.receipt, "1m"), "done");
  assert.equal(await other.ack(a!.receipt), "done");
  assert.equal(await other.ack(a!.receipt), "gone");
  assert.equal(await other.release(b!.receipt), "done");
  assert.equal(await other.ack(b!.receipt), "stale");
  const [again] = await puller.receive();
  assert.equal(await other.retry(again!.receipt, "later", { delay: 0 }), "done");
  const [last] = await puller.receive();
  assert.deepEqual([last!.text(), last!.attempt], ["b", 2]);
  assert.equal(await other.deadLetter(last!.receipt, "no stock"), "done");
  assert.deepEqual(await deadReasons(address), ["no stock"]);
});

test("a request gets its reply with headers", async () => {
  const address = newAddress();
  await assert.rejects(client.request(address, "x"), { code: "no_such_address" });
  await using consumer = await client.subscribe(address);
  consumer.run((it) => producer.reply(it, it.text().toUpperCase(), { headers: { a: "b" } }));
  const reply = await client.request(address, "hello");
  assert.deepEqual([reply.body.toString(), reply.headers.get("a")?.toString()], ["HELLO", "b"]);
});

test("positions resume a follower and move a group", async () => {
  const address = newAddress();
  await client.createAddress(address, { minAge: "1h" });
  await producer.sendMany(["a", "b"].map((body) => ({ address, body })));
  const [first] = await client.peek(address);
  const seen = [];
  for await (const message of client.follow(address, { start: `after:${first!.position}` })) {
    seen.push(message.text());
    if (seen.length === 2) break;
    await producer.send(address, "c");
  }
  assert.deepEqual(seen, ["b", "c"]);

  await client.createGroup(address, "late", { start: "end" });
  assert.equal(await client.seekGroup(address, "late", first!.position), 3);
  assert.equal(await client.seekGroup(address, "late", new Date(0), { dryRun: true }), 3);
});

test("delays, times and names", async () => {
  const address = newAddress();
  const at = Temporal.Now.instant().add({ hours: 1 }).round("second");
  await producer.send(address, "a", { at, dedupKey: "a" });
  await producer.send(address, "b", { delay: Temporal.Duration.from({ days: 2 }), dedupKey: "b" });
  assert.equal((await producer.send(address, "c", { dedupKey: "b" })).deduplicated, true);
  assert.equal((await client.addressInfo(address)).delayed, 2);

  await using consumer = await client.subscribe(address);
  assert.equal(await client.runMessage({ address, dedupKey: "a" }), "done");
  assert.equal((await consumer.receive()).dueAt?.getTime(), at.epochMilliseconds);
  assert.equal(await client.runMessage({ address, dedupKey: "b" }), "done");
  const b = await consumer.receive();
  assert.equal(b.delay, 2 * 86_400_000);
  assert.equal(await client.cancelMessage(b.id), "too_late");
  assert.equal(await client.cancelJob(b.id), "done");
});

test("a named producer fences the earlier one", async () => {
  const address = newAddress();
  const first = await client.namedProducer("importer");
  await first.send(address, "a");
  await (await client.namedProducer("importer")).send(address, "b");
  await assert.rejects(first.send(address, "c"), { code: "fenced" });
});

test("administration", async () => {
  const address = newAddress();
  await client.createAddress(address, { order: "key", lease: "5s", attemptsMax: 3 });
  await client.updateAddress(address, { backoffFirst: 250 });
  await client.keepRecords(address, "2h");
  await client.createGroup(address, "default");
  await client.limitGroup(address, "default", { rate: { count: 5, per: "1m" }, perKey: 4 });
  await client.pauseGroup(address, "default");
  await producer.send(address, "x", { key: "k" });

  const { order, options, messages, groups } = await client.addressInfo(address);
  assert.deepEqual(
    [order, options.lease, options.attemptsMax, options.backoffFirst, messages],
    ["key", 5000, 3, 250, 1],
  );
  assert.equal(groups.default?.lagMessages, 1);
  assert.match(await cluster.command("group", "info", address, "default"), /paused[^]*5\b/);
  await client.resumeGroup(address, "default");
  assert.doesNotMatch(await cluster.command("group", "info", address, "default"), /paused/);
  assert.equal((await client.keptRecords())[address], 7_200_000);
  assert.equal((await client.addressJobs(address)).keep, 7_200_000);
  await assert.rejects(client.createAddress(address), (error) => {
    return error instanceof FailedError && error.code === "order_conflict";
  });

  assert.equal(await client.purgeAddress(address, { dryRun: true }), 1);
  assert.equal(await client.purgeAddress(address), 1);
  assert.ok((await client.addresses()).includes(address));
  await client.removeAddress(address);
  assert.ok(!(await client.addresses()).includes(address));
  assert.ok(["healthy", "degraded"].includes((await client.status()).state));
  assert.equal(client.connectionState, "connected");
  assert.equal(await client.keyringProblem(), undefined);
});

test("a caller may empty its array and reuse its buffers after the call", async () => {
  const address = newAddress();
  const list = Array.from({ length: 1000 }, () => ({ address, body: "x" }));
  const sends = [producer.sendMany(list), client.sendBatch(list)];
  list.length = 0;
  await Promise.all(sends);
  assert.equal((await client.addressInfo(address)).messages, 2000);

  const other = newAddress();
  const reused = Buffer.alloc(1);
  function* messages() {
    for (const digit of "123") {
      yield { address: other, body: reused.fill(digit), key: reused, headers: { a: reused } };
    }
  }
  await producer.sendMany(messages());
  await client.sendBatch(messages());
  assert.deepEqual(
    (await client.peek(other)).map((it) => [it.body, it.key, it.headers.get("a")].join("")),
    ["111", "222", "333", "111", "222", "333"],
  );
});

test("a signal ends a loop after its message, and the wait of a pull", async () => {
  const address = newAddress();
  await producer.sendMany(["a", "b"].map((body) => ({ address, body })));
  const stop = new AbortController();
  await using consumer = await client.subscribe(address);
  for await (const message of consumer.messages({ signal: stop.signal })) {
    stop.abort();
    await message.ack();
  }
  assert.equal((await client.addressInfo(address)).groups.default?.lagMessages, 1);

  const puller = await client.puller(newAddress());
  await assert.rejects(puller.receive({ signal: AbortSignal.timeout(10) }), {
    name: "TimeoutError",
  });
});
