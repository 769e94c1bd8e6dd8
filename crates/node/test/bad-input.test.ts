import assert from "node:assert/strict";
import { test } from "node:test";

import {
  ClosedError,
  ConfigurationError,
  connect,
  InvalidError,
  Retry,
  SwarmMqError,
  UnreachableError,
} from "swarmmq";
import { startCluster } from "swarmmq/testing";

import { setUp } from "./support.ts";

const { client, cluster, deadReasons, newAddress, settled } = await setUp();
const producer = client.producer();

function detached() {
  const bytes = new Uint8Array(8);
  bytes.buffer.transfer();
  return bytes;
}

function cycle() {
  const value = { self: {} };
  value.self = value;
  return value;
}

function deep() {
  let value = {};
  for (let level = 0; level < 200_000; level++) value = { value };
  return value;
}

const NOT_JSON = {
  undefined: undefined,
  "NaN at a.0": { a: [NaN] },
  "-Infinity": -Infinity,
  "a BigInt at id": { id: 1n },
  "a cycle": cycle(),
  "undefined at 0": [undefined],
  "a function at f": { f: () => 1 },
  "a symbol": Symbol("s"),
  "an object of the class Map": new Map([[1, 2]]),
  "an object of the class Error at e": { e: new Error("x") },
  "an object of the class Promise at p": { p: Promise.resolve(1) },
  "bytes at b": { b: Buffer.of(1) },
  "an object with only getters": new (class {
    #hidden = 1;
    get shown() {
      return this.#hidden;
    }
  })(),
  "an invalid Date": new Date(NaN),
  "deep a value": deep(),
  "what throws": {
    get a() {
      throw new Error("no");
    },
  },
};

test("data that JSON would change is refused with its place, and nothing is sent", async () => {
  const queue = client.queue(newAddress());
  for (const [what, value] of Object.entries(NOT_JSON)) {
    const error = await queue.send(value).catch((caught) => caught);
    assert.ok(error instanceof InvalidError, what);
    assert.ok(error.message.includes(`${what}, which JSON cannot hold`), error.message);
  }
  await queue.send({ left: undefined, day: new Date(0), half: "\ud83d", large: 1e17 });
  const stored = (await client.peek(queue.address)).map((it) => it.json());
  assert.deepEqual(stored, [{ day: "1970-01-01T00:00:00.000Z", half: "\ud83d", large: 1e17 }]);
});

test("a result that JSON would change, or that is too large, makes a dead letter", async () => {
  const queue = client.queue<number>(newAddress(), { order: "total" });
  const results = [{ anna: 1n }, "x".repeat(2 << 20)];
  await queue.sendMany(results.map((_, data) => ({ data })));
  await using _worker = queue.run({ concurrency: 1 }, ({ data }) => results[data]);
  const [first, second] = await deadReasons(queue.address, 2);
  assert.equal(first, "the result has a BigInt, which JSON cannot hold");
  assert.match(second!, /1 MiB/);
});

test("a body from elsewhere that a queue cannot read whole is a dead letter", async () => {
  const address = newAddress();
  const bodies = ["secret", Buffer.of(34, 255, 34), '{"id":9007199254740993}', "\ufeff[1]", ""];
  await producer.sendMany(bodies.map((body) => ({ address, body })));
  const seen: unknown[] = [];
  await using _worker = client.queue(address).run({ concurrency: 1 }, (it) => seen.push(it.data));
  assert.deepEqual(await deadReasons(address, 3), [
    "the data is not JSON in UTF-8",
    "the data is not JSON in UTF-8",
    "the data has an integer that is too large for JavaScript; send it as text",
  ]);
  await settled(address);
  assert.deepEqual(seen, [[1], {}]);
});

test("a wrong argument names itself, and does not harm the calls beside it", async () => {
  const address = newAddress();
  const cases: [RegExp, unknown, unknown?][] = [
    [/a body is a string or a Uint8Array, not undefined/, undefined],
    [/a body is a string or a Uint8Array, not of the type object/, { a: 1 }],
    [/a body is a string or a Uint8Array/, new Float64Array(1)],
    [/a body is in a buffer that was detached/, detached()],
    [/a body has half of a surrogate pair/, "\ud83d"],
    [/larger than any message/, new Uint8Array(100 << 20)],
    [/a key is a string/, "x", { key: 7 }],
    [/the header a is a string/, "x", { headers: { a: null } }],
    [/delay cannot be NaN/, "x", { delay: NaN }],
    [/delay cannot be a BigInt/, "x", { delay: 1n }],
    [/delay: a duration is/, "x", { delay: -1 }],
    [/delay: a duration is/, "x", { delay: "5" }],
    [/delay: a duration is/, "x", { delay: Temporal.Duration.from({ months: 1 }) }],
    [/at cannot be an invalid Date/, "x", { at: new Date(NaN) }],
    [/at: a time is a Date/, "x", { at: Date.now() }],
    [/replace, unique and dedupFor need a dedupKey/, "x", { replace: true }],
    [/there is no option `signal`/, "x", { signal: AbortSignal.abort() }],
    [/not of the type ArrayBuffer/, new ArrayBuffer(1)],
    [/either delay or at/, "x", { delay: 1, at: new Date() }],
    [/attempts: .* from 1 on/, "x", { attempts: 0 }],
    [/attempts: /, "x", { attempts: 1.5 }],
    [/priority: a priority is high, normal or low/, "x", { priority: "urgent" }],
    [/there is no option `jobId`/, "x", { jobId: "a" }],
    [/options are an object/, "x", null],
    [/surrogate|escape/, "x", { headers: { "\ud83d": "x" } }],
  ];
  const sends = cases.flatMap(([message, body, options]) => [
    assert.rejects(producer.send(address, body as never, options as never), {
      name: "InvalidError",
      outcome: "failed",
      message,
    }),
    producer.send(address, "line\n1 forget [1]\n"),
  ]);
  await Promise.all(sends);
  assert.equal((await client.addressInfo(address)).messages, cases.length);
});

const JUNK = [undefined, null, NaN, 1n, -1, "\n", Symbol("s"), [[]], cycle(), detached(), () => 1];

function methodsOf(object: object) {
  const names = [];
  let owner = Object.getPrototypeOf(object);
  for (; owner !== Object.prototype; owner = Object.getPrototypeOf(owner)) {
    const properties = Object.entries(Object.getOwnPropertyDescriptors(owner));
    names.push(...properties.filter(([, it]) => "value" in it).map(([name]) => name));
  }
  return names.filter((name) => !["constructor", "close", "sendPrepared"].includes(name));
}

test("junk in any place of any method gives an error of this package, or none", async () => {
  await using own = await connect(cluster.url);
  const queue = own.queue(newAddress());
  const sent = await queue.send({});
  await sent.cancel();
  let refusals = 0;
  for (const target of [own, own.producer(), queue, sent, own.job(sent.id)]) {
    for (const name of methodsOf(target).filter((it) => !["run", "changed"].includes(it))) {
      for (const junk of JUNK) {
        for (const args of [[junk], ["no name", junk], ["no name", "no name", junk]]) {
          try {
            const result = await Reflect.get(target, name).apply(target, args);
            if (Symbol.asyncIterator in Object(result)) await result.next();
          } catch (error) {
            assert.ok(error instanceof SwarmMqError, error as Error);
            refusals++;
          }
        }
      }
    }
  }
  assert.ok(refusals > 1000);
});

test("wrong options of a worker throw at once", () => {
  const queue = client.queue(newAddress());
  const wrong = [{ concurrency: 0 }, { concurrency: NaN }, { grace: "x" }, { limiter: {} }];
  for (const options of [...wrong, { signal: 1 }]) {
    assert.throws(() => queue.run(options as never, () => 1), InvalidError);
  }
  assert.throws(() => queue.run({} as never), InvalidError);
  assert.throws(() => client.queue("a", { concurrency: 1 } as never), /no option `concurrency`/);
});

test("whatever a handler throws is one failed attempt", async () => {
  const { proxy, revoke } = Proxy.revocable({}, {});
  revoke();
  const bare = Object.setPrototypeOf(new Error("x"), null);
  const hostile = Object.defineProperty(new Retry("x"), "message", { get: () => assert.fail() });
  const thrown = [undefined, null, 1n, Symbol("s"), Object.create(null), proxy, bare, hostile];
  thrown.push(new Retry("x", { delay: NaN }), new Retry("x", { delay: "soon" as never }));
  const queue = client.queue(newAddress(), { attempts: 20, backoff: 1, maxBackoff: 1 });
  await using _worker = queue.run(({ attempt }) => {
    if (attempt <= thrown.length) throw thrown[attempt - 1];
    return attempt;
  });
  assert.equal(await (await queue.send({})).result(), thrown.length + 1);
});

test("every call after close fails as closed, and so do those that wait", async () => {
  const own = await connect(cluster.url);
  const queue = own.queue(newAddress());
  const sent = await queue.send({});
  const ownProducer = own.producer();
  const consumer = await own.subscribe(newAddress());
  const waits = [
    sent.result(),
    consumer.receive(),
    own.follow(queue.address, { start: "end" }).next(),
  ];
  const ended = waits.map((it) => assert.rejects(it, SwarmMqError));
  await Promise.all([own.close(), own.close(), ...ended]);

  assert.equal(own.connectionState, "closed");
  assert.throws(() => own.producer(), ClosedError);
  assert.throws(() => queue.run(() => 1), ClosedError);
  const calls = [
    () => queue.send({}),
    () => queue.sendMany([{ data: {} }]),
    () => own.queue("other").send({}),
    () => sent.result(),
    () => ownProducer.send("a", "x"),
    () => consumer.receive(),
    () => own.subscribe("a"),
    () => own.status(),
  ];
  for (const call of calls) await assert.rejects(call, ClosedError);
  await Promise.all([consumer.close(), ownProducer.close()]);
});

test("connecting fails with the cause", async () => {
  await assert.rejects(connect("redis://localhost"), ConfigurationError);
  await assert.rejects(connect(`${cluster.url}-missing`), ConfigurationError);
  await assert.rejects(connect(cluster.url, { host: "a" } as never), /no option `host`/);
  await assert.rejects(connect(7 as never), InvalidError);
  await using stopped = await startCluster();
  await stopped.kill(1);
  await assert.rejects(connect(stopped.url, { connectTimeout: 200 }), UnreachableError);
});

test("the stack of an error has its caller", async () => {
  async function sendTooMuch() {
    await client.queue(newAddress()).send("x".repeat(2 << 20));
  }
  await assert.rejects(sendTooMuch(), { code: "too_large", stack: /sendTooMuch/ });
});
