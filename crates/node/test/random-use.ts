/**
 * Uses a cluster at random while its nodes are killed, and prints what it was told, one operation a
 * line: `node random-use.ts SEED`. `cargo x typescript` lets the reference model judge that.
 */

import assert from "node:assert/strict";

import { connect, DeadLetter, type Message, Retry, SwarmMqError } from "swarmmq";
import { startCluster } from "swarmmq/testing";

import { until } from "./support.ts";

const ORDERS = ["total", "key", "none"] as const;
const ATTEMPTS = 3;
const OPERATIONS_PER_ROUND = 300;
const PULL_LEASE_MS = 3000;
/** Time after a failed pull in which the cluster may still carry it out. */
const AFTERMATH_MS = 20_000;

let state = Number(process.argv[2]);
function below(limit: number) {
  state = (Math.imul(state, 1_664_525) + 1_013_904_223) >>> 0;
  return Math.floor((state / 2 ** 32) * limit);
}

const now = () => performance.now();
let numbers = 0;
let operations = 0;
let isOver = false;

/** Without `completed` an unknown outcome can take effect at any later time. */
function record(address: string, call: object, invoked: number, outcome = "done") {
  const completed = outcome === "unknown" ? null : now();
  console.log(JSON.stringify({ address, invoked, completed, outcome, ...call }));
  operations++;
}

function outcomeOf(error: unknown) {
  assert.ok(error instanceof SwarmMqError, error as Error);
  return error.outcome;
}

function deliver(message: Message, group: string, consumer: number, invoked: number, more = {}) {
  const id = ++numbers;
  const { shard, offset, attempt } = message;
  const delivery = { id, group, consumer, message: message.json(), shard, offset, attempt };
  record(message.address, { call: "deliver", ...delivery, ...more }, invoked);
  return id;
}

await using cluster = await startCluster({ nodes: 3 });
await using client = await connect(cluster.url);
const producer = client.producer();

async function send(address: string) {
  const sends = Array.from({ length: 1 + below(4) }, async () => {
    const message = ++numbers;
    const choice = below(30);
    const key = `k${choice % 5}`;
    const dedupKey = choice < 3 ? `d${choice}` : undefined;
    const call = { call: "publish", message, key, dedupKey };
    const invoked = now();
    try {
      const { shard, offset } = await producer.send(address, String(message), { key, dedupKey });
      record(address, { ...call, shard, offset }, invoked);
    } catch (error) {
      record(address, call, invoked, outcomeOf(error));
    }
  });
  await Promise.all(sends);
}

/** Receives until `waitMs` pass without a message. Returns their number. */
async function receive(address: string, group: string, waitMs: number, most: number) {
  const since = now();
  const number = ++numbers;
  await using consumer = await client.subscribe(address, { group, prefetch: 0 });
  for (let count = 0; count < most; count++) {
    const signal = AbortSignal.timeout(waitMs);
    const message = await consumer.receive({ signal }).catch((error) => {
      assert.equal(error, signal.reason);
    });
    if (!message) return count;
    const id = deliver(message, group, number, since);
    const settlement = isOver ? "ack" : pickSettlement();
    const settle = {
      ack: () => message.ack(),
      release: () => message.release(),
      retry: () => message.retry("", { delay: 0 }),
      deadLetter: () => message.deadLetter(""),
    }[settlement];
    const invoked = now();
    const outcome = await settle().then(() => "done", outcomeOf);
    record(address, { call: "settle", id, settlement }, invoked, outcome);
  }
  return most;
}

function pickSettlement() {
  return (["release", "retry", "retry", "deadLetter"] as const)[below(12)] ?? "ack";
}

async function pull(address: string) {
  const invoked = now();
  const number = ++numbers;
  const holdsUntil = invoked + PULL_LEASE_MS * 0.75;
  const puller = await client.puller(address, "a");
  const options = { messagesMax: 2, timeout: 50, lease: PULL_LEASE_MS };
  const pulled = await puller.receive(options).catch((error) => void outcomeOf(error));
  // The client repeats a pull whose node is killed, and can miss the first response.
  if (!pulled || now() > invoked + 1000) {
    const completed = now() + PULL_LEASE_MS + AFTERMATH_MS;
    record(address, { call: "uncollected", group: "a", completed }, invoked, "unknown");
  }
  const ids = (pulled ?? []).map((it) => deliver(it, "a", number, invoked, { holdsUntil }));
  for (const [index, { receipt }] of (pulled ?? []).entries()) {
    const began = now();
    const status = await client.ack(receipt).catch(outcomeOf);
    // A repetition of this very call can be why the message is gone.
    const outcome = { stale: "failed", gone: "unknown" }[status as string] ?? status;
    record(address, { call: "settle", id: ids[index], settlement: "ack" }, began, outcome);
  }
}

/** A worker does not report its settlements. They have ended when it has closed. */
async function work(address: string) {
  const since = now();
  const number = ++numbers;
  const settlements: [object, number][] = [];
  const stop = AbortSignal.timeout(100 + below(300));
  const queue = client.queue(address, { group: "b" });
  const worker = queue.run({ concurrency: 1 + below(4), signal: stop }, ({ message }) => {
    const id = deliver(message, "b", number, since);
    const settlement = pickSettlement().replace("release", "ack");
    settlements.push([{ call: "settle", id, settlement }, now()]);
    if (settlement === "retry") throw new Retry("", { delay: 0 });
    if (settlement === "deadLetter") throw new DeadLetter("");
  });
  await worker.closed;
  for (const [call, invoked] of settlements) record(address, call, invoked, "unknown");
}

async function repeat(action: () => Promise<unknown>) {
  while (!isOver) await action();
}

async function killNodes() {
  const round = () => {
    const wanted = operations + OPERATIONS_PER_ROUND;
    return until(() => operations >= wanted);
  };
  for (let kills = 0; kills < 3; kills++) {
    const node = 1 + below(3);
    await round();
    await cluster.kill(node);
    await round();
    await cluster.start(node);
  }
  isOver = true;
}

async function drain(address: string, group: string) {
  const lag = async () => (await client.addressInfo(address)).groups[group]!.lagMessages;
  await until(async () => (await receive(address, group, 200, 1000)) === 0 && (await lag()) === 0);
  record(address, { call: "idle", group }, now());
}

for (const order of ORDERS) {
  const invoked = now();
  await client.createAddress(order, { order, attemptsMax: ATTEMPTS, lease: "5s" });
  for (const group of ["a", "b"]) {
    await client.createGroup(order, group);
    record(order, { call: "createGroup", group, order, attemptsMax: ATTEMPTS }, invoked);
  }
}
await Promise.all([
  killNodes(),
  ...ORDERS.flatMap((address) => [
    repeat(async () => {
      await send(address);
      await (below(3) === 0 ? pull(address) : receive(address, "a", below(40), 8));
    }),
    repeat(() => work(address)),
  ]),
]);
await Promise.all(ORDERS.flatMap((address) => [drain(address, "a"), drain(address, "b")]));
