/** Sends messages of bytes. */

import { Attempt, heldOf } from "./attempt.ts";
import { Batch } from "./batch.ts";
import { call, collected, forget } from "./bridge.ts";
import { sendAll } from "./bulk.ts";
import { InvalidError } from "./errors.ts";
import { warn } from "./log.ts";
import {
  callbacksOf,
  copyOf,
  encodeCallbacks,
  encodeMessage,
  encodeNewMessage,
  optionsOf,
  prepare,
  signalOf,
} from "./new-message.ts";
import type { AbortOptions, Callbacks, Data, NewMessage, SendOptions } from "./options.ts";
import type { Receipt } from "./results.ts";
import type { Session } from "./session.ts";
import type { ObjectId } from "./verbs.ts";

/**
 * Sends messages, from `Client.producer`. Those to one shard keep the order of their calls, awaited
 * or not. It repeats a message until its outcome is known, and the cluster stores it once.
 */
export class Producer implements AsyncDisposable {
  readonly #session: Session;
  readonly #id: ObjectId;

  /** @internal */
  constructor(session: Session, id: ObjectId) {
    this.#session = session;
    this.#id = id;
    collected.register(this, { id });
  }

  /**
   * Sends a message, and resolves when a majority of replicas has synced it.
   *
   * `FailedError`: it is not stored, and never will be. `UnknownOutcomeError`: it may be stored.
   */
  async send(address: string, body: Data, options?: SendOptions): Promise<Receipt> {
    return await this.#session.tracing.send(address, (context) =>
      call("send", [this.#id, encodeMessage(address, body, options, context)]),
    );
  }

  /**
   * Sends any number of messages in their order, and stops at the first failure. It is not atomic:
   * after a `PartlySentError` some are stored.
   */
  sendMany(messages: Iterable<NewMessage>): Promise<Receipt[]> {
    return sendAll(messages, copyWithBody, prepare, (message) => this.sendPrepared(message));
  }

  /** @internal */
  async sendPrepared(message: NewMessage): Promise<Receipt> {
    return await this.#session.tracing.send(message.address, (context) =>
      call("send", [this.#id, encodeNewMessage(message, context)]),
    );
  }

  /** Replies to a message with `isRequest`, before that is settled. False: nobody waits for it. */
  async reply(request: Attempt, body: Data, options?: SendOptions): Promise<boolean> {
    if (!(request instanceof Attempt)) throw new InvalidError("only a consumer can reply");
    return await this.#session.tracing.send("_reply", (context) =>
      call("reply", [this.#id, heldOf(request), encodeMessage("", body, options, context)]),
    );
  }

  /**
   * Sends a message at every tick of a cron expression, until the signal aborts.
   *
   * Any number of processes can run the same schedule: each tick is stored once. `dedupKey` is its
   * name. It outlasts outages, and logs them. Other errors end it.
   */
  async every(
    expression: string,
    message: NewMessage,
    options?: AbortOptions & { zone?: string | undefined },
  ): Promise<never> {
    const { zone = "UTC", ...others } = optionsOf(options);
    const signal = signalOf(others);
    const copy = copyOf(message);
    await prepare([copy]);
    const schedule = await call("every", [this.#id, expression, zone, encodeNewMessage(copy)]);
    try {
      for (;;) {
        const warning = await call("nextTick", [schedule], signal);
        if (warning !== null) warn(`schedule of ${message.address}: ${warning}`);
      }
    } finally {
      forget(schedule);
    }
  }

  /**
   * Opens a batch for any number of jobs, and then at most one of the two callbacks.
   *
   * In a handler use `sendBatch` of the job, because a retry would open a second batch.
   */
  async batch(callbacks?: Callbacks): Promise<Batch> {
    const pair = callbacksOf(callbacks);
    await prepare(pair);
    const [batch, id] = await this.#session.tracing.send("_batch", (context) =>
      call("openBatch", [this.#id, encodeCallbacks(pair, context)]),
    );
    return new Batch(this.#session, batch, id);
  }

  /** Waits until all messages have an outcome, good or bad. Their promises say which. */
  async flush(): Promise<void> {
    await call("flush", [this.#id]);
  }

  /** Waits like `flush`, and ends the producer's session. */
  async close(): Promise<void> {
    await call("closeProducer", [this.#id]);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}

function copyWithBody(given: NewMessage): NewMessage {
  const message = copyOf(given);
  const body: unknown = message.body;
  if (body === undefined || body === null) throw new InvalidError("a message needs a body");
  return message;
}
