/** One consumer of a group. */

import { Received } from "./attempt.ts";
import { call, callFor, collected } from "./bridge.ts";
import { ClosedError } from "./errors.ts";
import { messagesOf } from "./message.ts";
import { signalOf } from "./new-message.ts";
import type { AbortOptions, WorkerOptions } from "./options.ts";
import type { Session } from "./session.ts";
import type { ObjectId } from "./verbs.ts";
import { type Handler, Worker, workerArguments } from "./worker.ts";

/**
 * One consumer of a group, from `Client.subscribe`. Call `run`, or iterate over it.
 *
 * It logs and skips messages that cannot be decrypted.
 */
export class Consumer implements AsyncIterable<Received>, AsyncDisposable {
  readonly group: string;
  readonly #session: Session;
  readonly #id: ObjectId;
  #worker: Worker | undefined;

  /** @internal */
  constructor(session: Session, id: ObjectId, group: string) {
    this.group = group;
    this.#session = session;
    this.#id = id;
    collected.register(this, { id });
  }

  /**
   * Waits for the next message, also through outages.
   *
   * A `FailedError` means that the consumer has ended, for instance because its group was removed.
   */
  async receive(options?: AbortOptions): Promise<Received> {
    const [message] = await this.receiveMany(1, options);
    return message;
  }

  /** Like `receive`, and adds the messages that have arrived already, up to `messagesMax`. */
  async receiveMany(
    messagesMax: number,
    options?: AbortOptions,
  ): Promise<[Received, ...Received[]]> {
    const signal = signalOf(options);
    for (;;) {
      const messages = await callFor(
        "receive",
        [this.#id, messagesMax],
        (page, bytes) => messagesOf(page, (it) => new Received(this.#session, this, it, bytes)),
        signal,
      );
      if (messages.length > 0) return messages as [Received, ...Received[]];
    }
  }

  /**
   * Yields each message, until the signal aborts, or the consumer or its client is closed. After
   * the abort the body of a loop can still settle its message. Leaving the loop closes nothing.
   */
  async *messages(options?: AbortOptions): AsyncGenerator<Received, void, undefined> {
    const signal = signalOf(options);
    try {
      for (;;) yield await this.receive({ signal });
    } catch (error) {
      const isAborted = signal?.aborted === true && error === signal.reason;
      if (!isAborted && !(error instanceof ClosedError)) throw error;
    }
  }

  [Symbol.asyncIterator](): AsyncGenerator<Received, void, undefined> {
    return this.messages();
  }

  /**
   * Starts a worker that calls `handler` for each message, and takes the consumer over.
   *
   * If the handler returns, its message is acknowledged. An error counts as a failed attempt: see
   * also `Retry` and `DeadLetter`.
   */
  run(handler: Handler): Worker;
  run(options: WorkerOptions, handler: Handler): Worker;
  run(first: WorkerOptions | Handler, second?: Handler): Worker {
    const [options, handler] = workerArguments<WorkerOptions, Handler>(first, second);
    if (this.#worker) throw new ClosedError("this consumer has a worker already", "closed");
    const subscribe = (): Promise<[ObjectId, string]> => Promise.resolve([this.#id, this.group]);
    const { concurrency = 1 } = options;
    return (this.#worker = new Worker(
      this.#session,
      { ...options, concurrency },
      subscribe,
      handler,
    ));
  }

  /** Stops its worker, leaves the group and releases all unsettled messages. No failure counts. */
  async close(): Promise<void> {
    await this.#worker?.close();
    await call("closeConsumer", [this.#id]);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}
