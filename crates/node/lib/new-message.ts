/** Encodes a message with its options for the native module. */

import { isUint8Array } from "node:util/types";

import { data, describe } from "./bridge.ts";
import { InvalidError } from "./errors.ts";
import type { AbortOptions, Callbacks, Data, NewMessage, SendOptions } from "./options.ts";
import type { TraceHeaders } from "./tracing.ts";

type Headers = NonNullable<SendOptions["headers"]>;

/** What has to succeed before the message of a queue is sent. A copy of the message keeps it. */
export const PREPARE = Symbol("prepare");

export interface Preparable extends NewMessage {
  [PREPARE]?: () => Promise<void>;
}

/** Throws unless `options` is an object or `undefined`. */
export function optionsOf<T extends object>(options: T | undefined): Partial<T> {
  if (options === undefined) return {};
  const given: unknown = options;
  if (typeof given !== "object" || given === null || Array.isArray(given)) {
    throw new InvalidError(`options are an object, not ${describe(given)}`);
  }
  if ("throwIfAborted" in given) throw new InvalidError("give a signal as { signal }");
  return options;
}

/** Throws for the first of the options that are left over. */
export function refuseOthers(others: object): void {
  const [name] = Object.keys(others);
  if (name !== undefined) throw new InvalidError(`there is no option \`${name}\``);
}

/** For a call whose only option is a signal. */
export function signalOf(options: AbortOptions | undefined): AbortSignal | undefined {
  const { signal, ...others } = optionsOf(options);
  refuseOthers(others);
  return signal;
}

/** The call that takes the result has to follow at once. */
export function encodeMessage(
  address: string,
  body: unknown,
  options: SendOptions | undefined,
  context?: TraceHeaders,
): unknown[] {
  if (typeof address !== "string") {
    throw new InvalidError(`an address is a string, not ${describe(address)}`);
  }
  return [address, data(body, "a body"), encodeOptions(optionsOf(options)), context ?? null];
}

function encodeOptions(options: SendOptions): object {
  const { key, dedupKey, headers } = options;
  if (key === undefined && dedupKey === undefined && headers === undefined) return options;
  return {
    ...options,
    key: key === undefined ? undefined : data(key, "a key"),
    dedupKey: dedupKey === undefined ? undefined : data(dedupKey, "a dedupKey"),
    headers: headers === undefined ? undefined : encodeHeaders(headers),
  };
}

function encodeHeaders(headers: Headers): unknown[] {
  return headerList(headers).map(([name, value]) => [name, data(value, `the header ${name}`)]);
}

export function headerList(headers: Headers): [string, Data][] {
  const given: unknown = headers;
  if (typeof given !== "object" || given === null) {
    throw new InvalidError(`headers are an object or a Map, not ${describe(given)}`);
  }
  const entries: unknown[] =
    Symbol.iterator in headers ? [...listOf(headers)] : Object.entries(headers);
  if (!entries.every((it) => Array.isArray(it) && typeof it[0] === "string")) {
    throw new InvalidError("a list of headers has pairs of a name and a value");
  }
  return (entries as [string, Data][]).filter(([, value]) => value !== undefined);
}

/** For a message that is encoded later, when its caller may have reused it or its buffers. */
export function copyOf(given: NewMessage): Preparable {
  const message = { ...checkMessage(given) };
  message.body = copyBytes(message.body);
  if (message.key !== undefined) message.key = copyBytes(message.key);
  if (message.dedupKey !== undefined) message.dedupKey = copyBytes(message.dedupKey);
  if (message.headers !== undefined) {
    message.headers = headerList(message.headers).map(([name, it]) => [name, copyBytes(it)]);
  }
  return message;
}

/** What is no data stays as it is, and is refused when it is encoded. */
function copyBytes(value: Data): Data {
  return isUint8Array(value) && value.length > 0 ? new Uint8Array(value) : value;
}

export function encodeNewMessage(message: NewMessage, context?: TraceHeaders): unknown[] {
  const { address, body, [PREPARE]: _, ...options } = checkMessage(message);
  return encodeMessage(address, body, options, context);
}

function checkMessage(message: NewMessage): Preparable {
  const given: unknown = message;
  if (typeof given !== "object" || given === null || !("address" in given)) {
    throw new InvalidError("a message is an object with address and body, or from Queue.bind");
  }
  return message;
}

/** A collection is copied, because its caller may empty it while the call still reads it. */
export function listOf<T>(items: Iterable<T>): Iterable<T> {
  const given: unknown = items;
  const isList = typeof given === "object" && given !== null && Symbol.iterator in given;
  if (!isList || ArrayBuffer.isView(given)) {
    throw new InvalidError(`expected an array or another iterable, not ${describe(given)}`);
  }
  return "next" in items ? items : [...items];
}

/** Checks the data of jobs by their schemas, and creates their addresses. */
export async function prepare(messages: readonly (NewMessage | undefined)[]): Promise<void> {
  const steps = new Set(
    messages.filter((it) => it !== undefined).map((it) => checkMessage(it)[PREPARE]),
  );
  for (const step of steps) await step?.();
}

/** Copies of the two messages of a batch's end. */
export type CallbackPair = [onSuccess: NewMessage | undefined, onFailure: NewMessage | undefined];

export function callbacksOf(callbacks: Callbacks | undefined): CallbackPair {
  const { onSuccess, onFailure, ...others } = optionsOf(callbacks);
  refuseOthers(others);
  const copy = (it: NewMessage | undefined): NewMessage | undefined =>
    it === undefined ? undefined : copyOf(it);
  return [copy(onSuccess), copy(onFailure)];
}

export function encodeCallbacks(
  [onSuccess, onFailure]: CallbackPair,
  context?: TraceHeaders,
): object {
  return {
    onSuccess: onSuccess && encodeNewMessage(onSuccess, context),
    onFailure: onFailure && encodeNewMessage(onFailure, context),
  };
}
