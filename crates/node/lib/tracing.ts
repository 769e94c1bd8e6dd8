/** Spans for sending and processing, with the names, attributes and headers of the Rust client. */

import type * as Api from "@opentelemetry/api";

import { callNow } from "./bridge.ts";
import { ConfigurationError, SwarmMqError } from "./errors.ts";
import type { Message } from "./message.ts";

/** The headers of a W3C trace context. */
export type TraceHeaders = [name: string, value: string][];

/** Without tracing, both only call their function. */
export interface Tracing {
  /** The span `send`. It names the message if the result has an id. */
  send<T>(address: string, send: (context?: TraceHeaders) => Promise<T>): Promise<T>;
  /** The span `process`, whose parent is the sender's. */
  process<T>(message: Message, group: string, work: () => T): T | Promise<Awaited<T>>;
}

export const NO_TRACING: Tracing = {
  send: (_address, send) => send(),
  process: (_message, _group, work) => work(),
};

const TRACEPARENT = /^(?!ff)[\da-f]{2}-([\da-f]{32})-([\da-f]{16})-([\da-f]{2})/;

export async function loadTracing(): Promise<Tracing> {
  try {
    return new Spans(await import("@opentelemetry/api"));
  } catch (cause) {
    const why = "tracing needs OpenTelemetry; install @opentelemetry/api";
    throw new ConfigurationError(why, "configuration", { cause });
  }
}

class Spans implements Tracing {
  readonly #api: typeof Api;

  constructor(api: typeof Api) {
    this.#api = api;
  }

  send<T>(address: string, send: (context?: TraceHeaders) => Promise<T>): Promise<T> {
    const options = { kind: this.#api.SpanKind.PRODUCER };
    return this.#within("send", address, options, this.#api.context.active(), async (span) => {
      const result = await send(this.#headers(span.spanContext()));
      if (
        typeof result === "object" &&
        result !== null &&
        "duplicate" in result &&
        "id" in result
      ) {
        this.#identify(span, String(result.id));
      }
      return result;
    });
  }

  process<T>(message: Message, group: string, work: () => T): Promise<Awaited<T>> {
    const { ROOT_CONTEXT, SpanKind, trace } = this.#api;
    const sender = this.#sender(message);
    const parent = sender ? trace.setSpanContext(ROOT_CONTEXT, sender) : ROOT_CONTEXT;
    const options = { kind: SpanKind.CONSUMER, links: sender ? [{ context: sender }] : [] };
    return this.#within("process", message.address, options, parent, (span) => {
      span.setAttribute("messaging.consumer.group.name", group);
      this.#identify(span, message.id);
      return work();
    });
  }

  /** Not by the program's propagator: the other clients read only these headers. */
  #headers(context: Api.SpanContext): TraceHeaders | undefined {
    if (!this.#api.isSpanContextValid(context)) return undefined;
    const flags = context.traceFlags.toString(16).padStart(2, "0");
    const parent = `00-${context.traceId}-${context.spanId}-${flags}`;
    const headers: TraceHeaders = [["traceparent", parent]];
    const state = context.traceState?.serialize();
    if (state) headers.push(["tracestate", state]);
    return headers;
  }

  #sender({ headers }: Message): Api.SpanContext | undefined {
    const parent = TRACEPARENT.exec(headers.get("traceparent")?.toString() ?? "");
    if (!parent) return undefined;
    const [, traceId = "", spanId = "", flags = ""] = parent;
    const traceState = this.#api.createTraceState(headers.get("tracestate")?.toString());
    const context = {
      traceId,
      spanId,
      traceFlags: parseInt(flags, 16),
      traceState,
      isRemote: true,
    };
    return this.#api.isSpanContextValid(context) ? context : undefined;
  }

  /** Names the message of a span, and links the spans that nodes have for it. */
  #identify(span: Api.Span, id: string): void {
    if (!span.isRecording()) return;
    const [traceId, spanId] = callNow("nodeSpan", [id]);
    span.setAttribute("messaging.message.id", id);
    span.addLink({ context: { traceId, spanId, traceFlags: 0, isRemote: true } });
  }

  #within<T>(
    name: string,
    address: string,
    options: Api.SpanOptions,
    parent: Api.Context,
    work: (span: Api.Span) => T,
  ): Promise<Awaited<T>> {
    const attributes = {
      "messaging.system": "swarmmq",
      "messaging.operation.name": name,
      "messaging.operation.type": name,
      "messaging.destination.name": address,
    };
    const run = async (span: Api.Span): Promise<Awaited<T>> => {
      try {
        return await work(span);
      } catch (error) {
        // The text of an error may quote a body, so only its type is recorded.
        span.setAttribute("error.type", typeOf(error));
        span.setStatus({ code: this.#api.SpanStatusCode.ERROR });
        throw error;
      } finally {
        span.end();
      }
    };
    const tracer = this.#api.trace.getTracer("swarmmq");
    return tracer.startActiveSpan(`${name} ${address}`, { ...options, attributes }, parent, run);
  }
}

function typeOf(error: unknown): string {
  if (!Error.isError(error)) return typeof error;
  return error instanceof SwarmMqError ? error.code : error.constructor.name;
}
