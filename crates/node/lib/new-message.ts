/** Encodes a message with its options for the native module. */

import { data, describe } from "./bridge.ts";
import { InvalidError } from "./errors.ts";
import type { AbortOptions, Callbacks, NewMessage, SendOptions } from "./options.ts";
import type { TraceHeaders } from "./tracing.ts";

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

function encodeHeaders(headers: NonNullable<SendOptions["headers"]>): unknown[] {
  const checked = optionsOf(headers);
  const entries = Symbol.iterator in checked ? [...(headers as Map<string, unknown>)] : undefined;
  return (entries ?? Object.entries(checked))
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => [name, data(value, `the header ${name}`)]);
}

export function encodeNewMessage(message: NewMessage, context?: TraceHeaders): unknown[] {
  const { address, body, [PREPARE]: _, ...options } = checkMessage(message);
  return encodeMessage(address, body, options, context);
}

export function checkMessage(message: NewMessage): Preparable {
  const given: unknown = message;
  if (typeof given !== "object" || given === null || !("address" in given)) {
    throw new InvalidError("a message is an object with address and body, or from Queue.bind");
  }
  return message;
}

export function listOf<T>(items: Iterable<T>): Iterable<T> {
  const given: unknown = items;
  const isList = typeof given === "object" && given !== null && Symbol.iterator in given;
  if (!isList || ArrayBuffer.isView(given)) {
    throw new InvalidError(`expected an array or another iterable, not ${describe(given)}`);
  }
  return items;
}

/** Checks the data of jobs by their schemas, and creates their addresses. */
export async function prepare(messages: readonly (NewMessage | undefined)[]): Promise<void> {
  const steps = new Set(
    messages.filter((it) => it !== undefined).map((it) => checkMessage(it)[PREPARE]),
  );
  for (const step of steps) await step?.();
}

/** The messages of `callbacks`. */
export function callbacksOf(callbacks: Callbacks | undefined): (NewMessage | undefined)[] {
  const { onSuccess, onFailure, ...others } = optionsOf(callbacks);
  refuseOthers(others);
  return [onSuccess, onFailure];
}

export function encodeCallbacks(callbacks: Callbacks | undefined, context?: TraceHeaders): object {
  const [onSuccess, onFailure] = callbacksOf(callbacks);
  return {
    onSuccess: onSuccess && encodeNewMessage(onSuccess, context),
    onFailure: onFailure && encodeNewMessage(onFailure, context),
  };
}
