import assert from "node:assert/strict";
import { test } from "node:test";

import { SpanStatusCode, trace } from "@opentelemetry/api";
import {
  InMemorySpanExporter,
  NodeTracerProvider,
  SimpleSpanProcessor,
} from "@opentelemetry/sdk-trace-node";
import { connect } from "swarmmq";

import { setUp } from "./support.ts";

const { cluster } = await setUp();
const exporter = new InMemorySpanExporter();
new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] }).register();

test("one trace leads through a job and its follow-up, and has no data", async () => {
  await using client = await connect(cluster.url, { tracing: true });
  const orders = client.queue("orders");
  const mails = client.queue("mails", { attempts: 1 });
  const tracer = trace.getTracer("test");
  tracer.startActiveSpan("start-up", (span) => {
    orders.run((job) => job.send(mails, job.data, { dedupKey: "a" }));
    mails.run((job) => assert.fail(String(job.data)));
    span.end();
  });
  const sent = await tracer.startActiveSpan("request", (span) =>
    orders.send("secret").finally(() => span.end()),
  );
  await (await mails.find({ dedupKey: "a" }, { wait: true })).wait();

  const spans = new Map(exporter.getFinishedSpans().map((span) => [span.name, span]));
  const chain = ["request", "send orders", "process orders", "send mails", "process mails"];
  assert.deepEqual(
    chain.slice(1).map((name) => spans.get(name)?.parentSpanContext?.spanId),
    chain.slice(0, -1).map((name) => spans.get(name)!.spanContext().spanId),
  );
  assert.deepEqual(spans.get("process orders")?.attributes, {
    "messaging.system": "swarmmq",
    "messaging.operation.name": "process",
    "messaging.operation.type": "process",
    "messaging.destination.name": "orders",
    "messaging.consumer.group.name": "default",
    "messaging.message.id": sent.id,
  });
  assert.equal(spans.get("send orders")?.attributes["messaging.message.id"], sent.id);
  const failed = spans.get("process mails")!;
  assert.deepEqual(
    [failed.status, failed.attributes["error.type"], failed.events],
    [{ code: SpanStatusCode.ERROR }, "AssertionError", []],
  );
});
