/**
 * Sends and runs jobs at a steady rate in one process, on three nodes of its own. It prints the
 * delay of the event loop, the memory, and what is left after `close`:
 *
 *     node steady.ts [--rate 20000] [--seconds 20] [--kill-every SECONDS]
 */

import assert from "node:assert/strict";
import { monitorEventLoopDelay } from "node:perf_hooks";
import { setInterval, setTimeout } from "node:timers/promises";
import { parseArgs } from "node:util";

import { connect } from "swarmmq";
import { type Cluster, startCluster } from "swarmmq/testing";

const WARM_UP_MS = 3000;
const TICK_MS = 2;
/** Jobs that are sent and not yet run. At that number the sender waits, as a server would. */
const OUTSTANDING_MAX = 10_000;
const MEMORY_SAMPLES = 10;

const { values } = parseArgs({
  options: {
    rate: { type: "string", default: "20000" },
    seconds: { type: "string", default: "20" },
    "kill-every": { type: "string" },
  },
});
const rate = Number(values.rate);
const totalMs = 1000 * Number(values.seconds);

async function killNodes(cluster: Cluster, pauseMs: number, end: number): Promise<number> {
  let kills = 0;
  while (performance.now() + pauseMs < end) {
    const node = 1 + (kills++ % 3);
    await setTimeout(pauseMs / 2);
    await cluster.kill(node);
    await setTimeout(pauseMs / 2);
    await cluster.start(node);
  }
  return kills;
}

async function sampleMemory(): Promise<number[]> {
  const megabytes = [];
  for await (const _ of setInterval(totalMs / MEMORY_SAMPLES)) {
    if (megabytes.push(Math.round(process.memoryUsage.rss() / 1e6)) === MEMORY_SAMPLES) break;
  }
  return megabytes;
}

async function measure(cluster: Cluster): Promise<object> {
  await using client = await connect(cluster.url);
  const queue = client.queue("steady", { keep: 0 });
  const data = { text: "x".repeat(89) };
  let sent = 0;
  let stored = 0;
  let runs = 0;
  queue.run({ concurrency: 256 }, () => {
    runs++;
  });

  async function sendFor(milliseconds: number): Promise<number> {
    const began = performance.now();
    const before = sent;
    for await (const _ of setInterval(TICK_MS)) {
      const elapsed = performance.now() - began;
      if (elapsed >= milliseconds) break;
      const due = Math.min(before + (rate * elapsed) / 1000, runs + OUTSTANDING_MAX);
      // After an outage it catches up at five times the rate.
      const last = Math.min(due, sent + (5 * rate * TICK_MS) / 1000);
      for (; sent < last; sent++) void queue.send(data).then(() => stored++);
    }
    return sent - before;
  }

  await sendFor(WARM_UP_MS);
  const delay = monitorEventLoopDelay({ resolution: 1 });
  delay.enable();
  const pauseMs = 1000 * Number(values["kill-every"] ?? Infinity);
  const [count, megabytes, kills] = await Promise.all([
    sendFor(totalMs),
    sampleMemory(),
    killNodes(cluster, pauseMs, performance.now() + totalMs),
  ]);
  delay.disable();
  let lag = 1;
  while (stored < sent || lag > 0) {
    lag = (await client.addressInfo(queue.address)).groups.default?.lagMessages ?? 1;
  }
  assert.ok(runs >= sent, `${sent} jobs were stored, and ${runs} have run`);
  return {
    perSecond: Math.round((1000 * count) / totalMs),
    loopDelayMs: { p50: delay.percentile(50) / 1e6, p99: delay.percentile(99) / 1e6 },
    megabytes: megabytes.join(" "),
    kills,
    jobs: sent,
    repeated: runs - sent,
  };
}

await using cluster = await startCluster({ nodes: 3 });
const figures = await measure(cluster);
const handles = process.getActiveResourcesInfo();
console.log({ ...figures, handles });
