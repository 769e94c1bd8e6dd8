/**
 * Collects the calls of this thread, and crosses into Rust once for all of them.
 *
 * The process stays alive while a call waits for its result, and for no other reason.
 */

import { performance } from "node:perf_hooks";
import timers from "node:timers";
import { isUint8Array } from "node:util/types";

import { InvalidError, SwarmMqError } from "./errors.ts";
import { errorOf, type Failure } from "./failures.ts";
import { stringify, Unencodable } from "./json.ts";
import { warn } from "./log.ts";
import { type NativeBridge, openBridge } from "./native.ts";
import type { ObjectId, Range, Results, Verb } from "./verbs.ts";

// Taken now, so that the fake timers of a test do not stop the client.
const { clearInterval, setImmediate, setInterval } = timers;
const now = performance.now.bind(performance);

/** Time for which steps may follow each other without a turn of the event loop. */
const SLICE_MS = 2;
const HEARTBEAT_MS = 500;
/** Size of the buffer for data. A larger one is given up after its step. */
const BUFFER_BYTES = 256 * 1024;
/** Four times the largest message. Beyond it, data is refused before it is copied. */
const DATA_BYTES_MAX = 64 * 1024 * 1024;
const NO_BYTES = Buffer.alloc(0);

/** Makes the value of a result, in which ranges refer to `bytes`. It must not throw. */
export type Decoder<V extends Verb, T> = (value: Results[V], bytes: Buffer) => T;

interface Waiter {
  resolve(value: never, bytes: Buffer): void;
  reject(failure: Failure): void;
}

type Result = [number: number, value: never, failure?: Failure];

const waiters = new Map<number, Waiter>();
/** The clients that are open. */
const clients = new Set<ObjectId>();
let native: NativeBridge | undefined;
let calls = 0;
let lines = "";
/** Lines that wait: see {@link acknowledge}. */
let acknowledgements = "";
let buffer = Buffer.allocUnsafeSlow(BUFFER_BYTES);
let usedBytes = 0;
let isStepDue = false;
let sliceStart = -Infinity;
let heartbeats: NodeJS.Timeout | undefined;

/** Copies `value` for the call that is made next. `what` begins the message of an error. */
export function data(value: unknown, what: string): Range {
  const isText = typeof value === "string";
  if (!isText && !isUint8Array(value)) {
    throw new InvalidError(`${what} is a string or a Uint8Array, not ${describe(value)}`);
  }
  if (isText && !value.isWellFormed()) {
    throw new InvalidError(`${what} has half of a surrogate pair, which UTF-8 cannot hold`);
  }
  if (!isText && value.length === 0 && "detached" in value.buffer && value.buffer.detached) {
    throw new InvalidError(`${what} is in a buffer that was detached`);
  }
  if (value.length > DATA_BYTES_MAX) {
    throw new InvalidError(`${what} is larger than any message can be`, "too_large");
  }
  const start = usedBytes;
  reserve(isText ? 3 * value.length : value.length);
  if (isText) {
    usedBytes += buffer.write(value, start);
  } else {
    buffer.set(value, start);
    usedBytes += value.length;
  }
  return [start, usedBytes];
}

export function describe(value: unknown): string {
  if (value === null || value === undefined) return String(value);
  const tag = Object.prototype.toString.call(value).slice("[object ".length, -1);
  return `of the type ${typeof value === "object" && tag !== "Object" ? tag : typeof value}`;
}

function reserve(bytes: number): void {
  if (usedBytes + bytes <= buffer.length) return;
  const larger = Buffer.allocUnsafeSlow(Math.max(usedBytes + bytes, 2 * buffer.length));
  buffer.copy(larger, 0, 0, usedBytes);
  buffer = larger;
}

export function call<V extends Verb>(
  verb: V,
  args: readonly unknown[],
  signal?: AbortSignal,
): Promise<Results[V]> {
  return callFor(verb, args, asItIs, signal);
}

function asItIs<T>(value: T): T {
  return value;
}

/** Rejects with the reason of `signal`, unless the call has ended before Rust learns of that. */
export async function callFor<V extends Verb, T>(
  verb: V,
  args: readonly unknown[],
  decoder: Decoder<V, T>,
  signal?: AbortSignal,
): Promise<T> {
  try {
    return await startAndWait(verb, args, decoder, signal);
  } catch (error) {
    // Only here does the stack have the callers that await the result.
    if (error instanceof SwarmMqError && error !== signal?.reason) Error.captureStackTrace(error);
    throw error;
  }
}

function startAndWait<V extends Verb, T>(
  verb: V,
  args: readonly unknown[],
  decoder: Decoder<V, T>,
  signal: AbortSignal | undefined,
): Promise<T> {
  return new Promise((resolve, reject) => {
    checkSignal(signal);
    signal?.throwIfAborted();
    const abort = signal && (() => addLine(`${number} abort []\n`));
    const number = start(verb, args, {
      resolve(value, bytes) {
        if (abort) signal.removeEventListener("abort", abort);
        resolve(decoder(value, bytes));
      },
      reject(failure) {
        if (abort) signal.removeEventListener("abort", abort);
        reject(failure.code === "aborted" ? signal?.reason : errorOf(failure));
      },
    });
    if (abort) signal.addEventListener("abort", abort);
  });
}

export function checkSignal(signal: unknown): void {
  if (signal === undefined) return;
  // Not `instanceof`: the environment of a test can have a class of its own.
  if (typeof signal !== "object" || signal === null || !("throwIfAborted" in signal)) {
    throw new InvalidError(`signal is an AbortSignal, not ${describe(signal)}`);
  }
}

/** For a verb that never waits. */
export function callNow<V extends Verb>(verb: V, args: readonly unknown[]): Results[V] {
  let result: { value: Results[V] } | { failure: Failure } | undefined;
  start(verb, args, {
    resolve: (value) => (result = { value }),
    reject: (failure) => (result = { failure }),
  });
  step();
  if (result === undefined) throw new Error(`${verb} has not ended within its step`);
  if ("failure" in result) throw errorOf(result.failure);
  return result.value;
}

/** For a verb that never waits, has no result, and cannot fail. */
export function tell(verb: Verb, args: readonly (number | boolean | string)[]): void {
  addLine(`0 ${verb} ${JSON.stringify(args)}\n`);
}

/**
 * Acknowledges a message with the next turn of the event loop, or the next call that is no receive.
 * So a loop over messages does not wake the thread of the client for each one.
 */
export function acknowledge(held: ObjectId): Promise<void> {
  return new Promise((resolve, reject) => {
    waiters.set(++calls, { resolve, reject: (failure) => reject(errorOf(failure)) });
    if (acknowledgements === "") setImmediate(releaseAcknowledgements);
    acknowledgements += `${calls} settle [${held},"ack"]\n`;
  });
}

function releaseAcknowledgements(): void {
  if (acknowledgements === "") return;
  addLine("");
}

/** Waits until the calls so far have crossed, with a turn of the event loop if one is due. */
export async function nextStep(): Promise<void> {
  await call("forget", [0]);
}

export function forget(object: ObjectId): void {
  clients.delete(object);
  tell("forget", [object]);
}

/** Drops the objects of handles that were collected. `id` is removed from those that have none. */
export const collected = new FinalizationRegistry<{ id: ObjectId | undefined }>(({ id }) => {
  if (id !== undefined) forget(id);
});

/** While a client is open, its leases are extended only as long as this event loop turns. */
export function setOpen(client: ObjectId, isOpen: boolean): void {
  if (isOpen) clients.add(client);
  else clients.delete(client);
  adjustHeartbeats();
}

function start(verb: Verb, args: readonly unknown[], waiter: Waiter): number {
  native ??= openBridge(requestStep);
  const json = encodeArguments(args);
  const number = ++calls;
  waiters.set(number, waiter);
  addLine(`${number} ${verb} ${json}\n`, verb === "receive");
  return number;
}

function encodeArguments(args: readonly unknown[]): string {
  try {
    return stringify(args);
  } catch (cause) {
    if (!(cause instanceof Unencodable)) throw cause;
    const name = cause.path.findLast((part) => typeof part === "string") ?? "an argument";
    if (name === "signal") throw new InvalidError("there is no option `signal`");
    throw new InvalidError(`${name} cannot be ${cause.kind}`, "invalid_argument", { cause });
  }
}

function addLine(line: string, canOvertake = false): void {
  if (!canOvertake) {
    lines += acknowledgements;
    acknowledgements = "";
  }
  lines += line;
  requestStep();
}

function requestStep(): void {
  if (isStepDue) return;
  isStepDue = true;
  if (now() - sliceStart < SLICE_MS) void Promise.resolve().then(dueStep);
  else setImmediate(beginSlice);
}

function beginSlice(): void {
  sliceStart = now();
  dueStep();
}

function dueStep(): void {
  isStepDue = false;
  step();
}

function step(): void {
  if (native === undefined) return;
  const { json, bytes = NO_BYTES } = native.step(
    lines,
    usedBytes > 0 ? buffer.subarray(0, usedBytes) : NO_BYTES,
  );
  lines = "";
  usedBytes = 0;
  if (buffer.length > BUFFER_BYTES) buffer = Buffer.allocUnsafeSlow(BUFFER_BYTES);
  for (const [number, value, failure] of json === "" ? [] : (JSON.parse(json) as Result[])) {
    const waiter = waiters.get(number);
    waiters.delete(number);
    if (failure === undefined) waiter?.resolve(value, bytes);
    else if (waiter) waiter.reject(failure);
    else queueMicrotask(() => warn(failure.message));
  }
  adjustHeartbeats();
}

/** Their timer is also what keeps the process alive. */
function adjustHeartbeats(): void {
  if (waiters.size > 0) {
    (heartbeats ??= setInterval(beat, HEARTBEAT_MS)).ref();
  } else if (clients.size > 0) {
    (heartbeats ??= setInterval(beat, HEARTBEAT_MS)).unref();
  } else {
    clearInterval(heartbeats);
    heartbeats = undefined;
  }
}

function beat(): void {
  for (const warning of callNow("heartbeat", [...clients])) warn(warning);
}
