/** A message that a consumer holds: what its handler hands in, and its settlement. */

import { AsyncLocalStorage } from "node:async_hooks";

import { acknowledge, call, callFor, collected, data } from "./bridge.ts";
import { FailedError, InvalidError, LeaseLostError } from "./errors.ts";
import { HandIns } from "./hand-ins.ts";
import { warn } from "./log.ts";
import { Message, part } from "./message.ts";
import {
  callbacksOf,
  copyOf,
  encodeCallbacks,
  encodeMessage,
  encodeNewMessage,
  listOf,
  optionsOf,
  prepare,
} from "./new-message.ts";
import type { Callbacks, Data, Duration, NewMessage, SendOptions } from "./options.ts";
import type { Session } from "./session.ts";
import type { HeldFields, ObjectId } from "./verbs.ts";

/** The place of `held` in the fields of a message. */
const HELD = 8;
/** The attempt whose step is running. */
const steps = new AsyncLocalStorage<Attempt>();

/** @internal */
export let heldOf: (attempt: Attempt) => ObjectId;

/**
 * A message, and one attempt at it. The handler of a consumer's worker gets this.
 *
 * Follow-ups and the result are stored if and only if this attempt acknowledges the message. The
 * acknowledgement waits for those that were not awaited, and fails with them. `LeaseLostError` from
 * any method means that the attempt is over.
 */
export class Attempt extends Message {
  readonly #session: Session;
  readonly #held: ObjectId;
  #handIns: HandIns | undefined;
  #isOver = false;

  static {
    heldOf = (attempt) => attempt.#held;
  }

  /** @internal */
  constructor(session: Session, fields: HeldFields, bytes: Buffer) {
    super(fields, bytes);
    this.#session = session;
    this.#held = fields[HELD];
  }

  /**
   * Hands in a follow-up, which the acknowledgement stores exactly once.
   *
   * Fails at once if no rule allows the message, if a quota is used up, or if it is too large.
   */
  send(address: string, body: Data, options?: SendOptions): Promise<void> {
    return this.handIn(() => this.#followUp("followUp", address, body, options));
  }

  /** Like `send`, and the batch of this job waits for it too. Without one: `NoSuchJobError`. */
  addToBatch(address: string, body: Data, options?: SendOptions): Promise<void> {
    return this.handIn(() => this.#followUp("addToBatch", address, body, options));
  }

  async #followUp(
    verb: "followUp" | "addToBatch",
    address: string,
    body: Data,
    options: SendOptions | undefined,
  ): Promise<void> {
    await this.#session.tracing.send(address, (context) =>
      call(verb, [this.#held, encodeMessage(address, body, options, context)]),
    );
  }

  /** @internal The same for the job of a queue, which `bind` makes. */
  sendJob(verb: "followUp" | "addToBatch", bind: () => NewMessage): Promise<void> {
    return this.handIn(async () => {
      const message = bind();
      await prepare([message]);
      await this.#session.tracing.send(message.address, (context) =>
        call(verb, [this.#held, encodeNewMessage(message, context)]),
      );
    });
  }

  /** Hands in a whole batch as follow-ups. Resolves to its id. */
  sendBatch(messages: Iterable<NewMessage>, callbacks?: Callbacks): Promise<string> {
    return this.handIn(async () => {
      const jobs = Array.from(listOf(messages), copyOf);
      const pair = callbacksOf(callbacks);
      await prepare([...jobs, ...pair]);
      return await this.#session.tracing.send("_batch", (context) => {
        const encoded = jobs.map((job) => encodeNewMessage(job, context));
        return call("followUpBatch", [this.#held, encoded, encodeCallbacks(pair, context)]);
      });
    });
  }

  /** Hands in the result, of at most 1 MiB. A job without `keep` drops it. */
  setResult(body: Data): Promise<void> {
    return this.track(async () => {
      await call("setResult", [this.#held, data(body, "a result")]);
    });
  }

  /** Stores the progress. Each call is a write to a majority: make a few a second at most. */
  progress(body: Data): Promise<void> {
    return this.track(() => this.storeProgress(body));
  }

  /** @internal */
  async storeProgress(body: Data): Promise<void> {
    await call("progress", [this.#held, data(body, "a progress")]);
  }

  /**
   * Calls `work` and stores its result, unless an attempt has stored one under `name`.
   *
   * A process that dies between the call and the write calls `work` again. Each step of a job needs
   * a name of its own, and cannot hand in follow-ups.
   */
  step(name: string, work: () => Data | PromiseLike<Data>): Promise<Buffer> {
    return this.track(() => this.runStep(name, work));
  }

  /** @internal */
  async runStep(name: string, work: () => Data | PromiseLike<Data>): Promise<Buffer> {
    if (typeof work !== "function") throw new InvalidError("a step needs a function");
    const args = [this.#held, name];
    const stored = await callFor("storedStep", args, (range, bytes) => range && part(bytes, range));
    if (stored) return stored;
    const result = await steps.run(this, work);
    const encoded = data(result, "the result of a step");
    return await callFor("storeStep", [...args, encoded], (range, bytes) => part(bytes, range));
  }

  /** How often the job has returned from the dead letters. */
  redrives(): Promise<number> {
    return call("redrives", [this.#held]);
  }

  /** @internal */
  handIn<T>(work: () => Promise<T>): Promise<T> {
    if (steps.getStore() !== this) return this.track(work);
    const why = "a step cannot hand in follow-ups, since a later attempt would skip it";
    return this.track(() => Promise.reject(new FailedError(why, "not_allowed")));
  }

  /** @internal `work` must not throw. */
  track<T>(work: () => Promise<T>): Promise<T> {
    const handIns = (this.#handIns ??= new HandIns());
    if (!this.#isOver) return handIns.add(work());
    const why =
      `job ${this.id} of ${this.address} has ended before this call, so nothing was stored; ` +
      "await follow-ups, steps and progress within the handler";
    warn(why);
    return handIns.add(Promise.reject(new LeaseLostError(why, "lease_lost")));
  }

  /**
   * @internal Waits for what was handed in, and takes nothing more. Rejects with a failure that the
   * handler has not asked for. `undefined`: there is nothing to wait for.
   */
  finishHandIns(): Promise<void> | undefined {
    const end = (): void => {
      this.#isOver = true;
    };
    if (this.#handIns) return this.#handIns.finish(end);
    end();
    return undefined;
  }
}

/**
 * A message with its lease, which the client extends. Settle it once.
 *
 * A settlement resolves when it is committed. `LeaseLostError`: nothing was settled.
 * `UnknownOutcomeError`: the client keeps repeating it while the consumer is open.
 *
 * If it is collected without a settlement, that counts as a failed attempt.
 */
export class Received extends Attempt {
  readonly #session: Session;
  /** Its consumer must not be collected before it. */
  readonly #consumer: { readonly group: string };
  readonly #unsettled: { id: ObjectId | undefined };

  /** @internal */
  constructor(session: Session, consumer: { group: string }, fields: HeldFields, bytes: Buffer) {
    super(session, fields, bytes);
    this.#session = session;
    this.#consumer = consumer;
    this.#unsettled = { id: heldOf(this) };
    collected.register(this, this.#unsettled);
  }

  /** Acknowledges the message for this group, and stores its follow-ups and its result. */
  async ack(): Promise<void> {
    this.#refuseIfSettled();
    const handIns = this.finishHandIns();
    if (handIns) await handIns;
    await acknowledge(heldOf(this));
    this.#unsettled.id = undefined;
  }

  /**
   * Counts a failed attempt. The message comes again after `delay`, or after its back-off. After
   * the last attempt it becomes a dead letter. `reason` is not encrypted.
   */
  async retry(reason = "", options?: { delay?: Duration | undefined }): Promise<void> {
    await this.#settle({ retry: { ...optionsOf(options), reason: wellFormed(reason) } });
  }

  /** Moves the message to `ADDRESS.dlq`. `reason` is not encrypted, and cut at 256 bytes. */
  async deadLetter(reason: string): Promise<void> {
    await this.#settle({ deadLetter: { reason: wellFormed(reason) } });
  }

  /** Returns the message, which comes again at once. No failure counts. */
  async release(): Promise<void> {
    await this.#settle("release");
  }

  /** Runs `work` in the span `process`, which continues the sender's trace. Needs `tracing`. */
  async span<T>(work: () => T): Promise<Awaited<T>> {
    return await this.#session.tracing.process(this, this.#consumer.group, work);
  }

  #refuseIfSettled(): void {
    if (this.#unsettled.id !== undefined) return;
    throw new LeaseLostError(`message ${this.id} is settled already`, "lease_lost");
  }

  async #settle(verdict: unknown): Promise<void> {
    this.#refuseIfSettled();
    await call("settle", [heldOf(this), verdict]);
    this.#unsettled.id = undefined;
  }
}

/** @internal A reason that was cut in the middle of a character must not fail its settlement. */
export function wellFormed(reason: unknown): string {
  if (typeof reason !== "string") throw new InvalidError("a reason is a string");
  return reason.toWellFormed();
}
