/** Sends any number of messages, with a bounded number under way. */

import { nextStep } from "./bridge.ts";
import { SwarmMqError, UnknownOutcomeError } from "./errors.ts";
import { listOf } from "./new-message.ts";
import type { NewMessage } from "./options.ts";

/** A chunk is encoded in about a millisecond, between two turns of the event loop. */
const CHUNK_MESSAGES = 256;
const CHUNK_BYTES = 1024 * 1024;
const CHUNKS_UNDER_WAY = 8;

/** A bulk has failed after some of its messages were stored, or may have been. */
export class PartlySentError<T = unknown> extends UnknownOutcomeError {
  override name = "PartlySentError";
  /** What became of the first messages. Those that it lacks were not sent. */
  readonly outcomes: readonly PromiseSettledResult<T>[];

  /** @internal */
  constructor(cause: unknown, outcomes: readonly PromiseSettledResult<T>[]) {
    const stored = outcomes.filter(({ status }) => status === "fulfilled").length;
    const why = Error.isError(cause) ? cause.message : "the iterable has thrown";
    super(`${stored} messages of the bulk are stored, and then: ${why}`, "partly_sent", { cause });
    this.outcomes = outcomes;
    // So that a log of the error does not list them.
    Object.defineProperty(this, "outcomes", { enumerable: false });
  }
}

/**
 * @internal Sends in order, and stops at the first failure.
 * @param bind Makes the message of an item.
 * @param prepare Runs for each chunk, before it is sent.
 */
export async function sendAll<Item, T>(
  items: Iterable<Item>,
  bind: (item: Item, index: number) => NewMessage,
  prepare: (chunk: NewMessage[]) => Promise<void>,
  send: (message: NewMessage) => Promise<T>,
): Promise<T[]> {
  const outcomes: PromiseSettledResult<T>[] = [];
  const underWay: Promise<PromiseSettledResult<T>[]>[] = [];
  let failure: { reason: unknown } | undefined;
  const takeOldest = async (): Promise<void> => {
    for (const outcome of (await underWay.shift()) ?? []) {
      outcomes.push(outcome);
      if (outcome.status === "rejected") failure ??= outcome;
    }
  };
  try {
    for (const chunk of chunksOf(listOf(items), bind)) {
      await prepare(chunk);
      underWay.push(Promise.allSettled(chunk.map(send)));
      if (underWay.length === CHUNKS_UNDER_WAY) await takeOldest();
      await nextStep();
      if (failure) break;
    }
  } catch (reason) {
    failure = { reason };
  }
  while (underWay.length > 0) await takeOldest();
  if (!failure) return outcomes.map((it) => (it as PromiseFulfilledResult<T>).value);
  throw outcomes.every(hasFailed) ? failure.reason : new PartlySentError(failure.reason, outcomes);
}

function hasFailed(outcome: PromiseSettledResult<unknown>): boolean {
  if (outcome.status === "fulfilled") return false;
  return outcome.reason instanceof SwarmMqError && outcome.reason.outcome === "failed";
}

function* chunksOf<Item>(
  items: Iterable<Item>,
  bind: (item: Item, index: number) => NewMessage,
): Generator<NewMessage[]> {
  let chunk: NewMessage[] = [];
  let bytes = 0;
  let count = 0;
  for (const item of items) {
    const message = bind(item, count++);
    chunk.push(message);
    bytes += message.body.length;
    if (chunk.length === CHUNK_MESSAGES || bytes >= CHUNK_BYTES) {
      yield chunk;
      chunk = [];
      bytes = 0;
    }
  }
  if (chunk.length > 0) yield chunk;
}
