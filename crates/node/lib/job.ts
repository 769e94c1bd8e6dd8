/** The job that the handler of a queue gets. */

import { inspect } from "node:util";

import type { Attempt } from "./attempt.ts";
import { DeadLetter, InvalidError } from "./errors.ts";
import { decode, encode, Unencodable } from "./json.ts";
import type { AsJson, Callbacks, NewMessage, SendOptions } from "./options.ts";
import { SchemaError } from "./schema.ts";

/** What a follow-up needs of its queue. */
interface Target<Input> {
  bind(data: Input, options?: SendOptions): NewMessage;
}

/** @internal No further attempt could do better. `error` stays in this process. */
export function hopeless(error: unknown, what: string): unknown {
  if (!(error instanceof InvalidError)) return error;
  if (error instanceof SchemaError) return new DeadLetter(error.reason, { cause: error });
  // Its path can have names that are data.
  const { cause } = error;
  const isUnencodable = cause instanceof Unencodable;
  const reason = isUnencodable
    ? `${what} has ${cause.kind}, which JSON cannot hold`
    : error.message;
  return new DeadLetter(reason, isUnencodable ? { cause: error } : undefined);
}

/**
 * A job, and one attempt at it.
 *
 * Follow-ups are stored if and only if the handler returns, and then exactly once. The worker waits
 * for those that were not awaited, and the attempt fails with them.
 */
export class Job<Data = unknown> {
  readonly data: Data;
  /** Has the headers, the key and the sender, and sends follow-ups of plain bytes. */
  readonly message: Attempt;

  /** @internal */
  constructor(message: Attempt, data: Data) {
    this.data = data;
    this.message = message;
  }

  /** The same in every attempt. Use it as the idempotency key of a side effect. */
  get id(): string {
    return this.message.id;
  }

  /** 1, plus one for each failed attempt. */
  get attempt(): number {
    return this.message.attempt;
  }

  /** Id of the batch that it is a job of, or whose callback it is. */
  get batch(): string | undefined {
    return this.message.batch ?? this.message.headers.get("swarmmq-batch")?.toString();
  }

  /** The time for which a schedule has sent it. */
  get tick(): Date | undefined {
    const text = this.message.headers.get("swarmmq-tick")?.toString();
    return text === undefined ? undefined : new Date(text);
  }

  /** Hands in a job of `queue` as a follow-up. */
  send<Input>(queue: Target<Input>, data: NoInfer<Input>, options?: SendOptions): Promise<void> {
    return this.message.sendJob("followUp", () => bind(queue, data, options));
  }

  /** Hands in a batch of jobs from `Queue.bind` as follow-ups. Resolves to its id. */
  sendBatch(jobs: Iterable<NewMessage>, callbacks?: Callbacks): Promise<string> {
    return this.message.sendBatch(jobs, callbacks);
  }

  /** Like `send`, and the batch of this job waits for the follow-up too. */
  addToBatch<Input>(
    queue: Target<Input>,
    data: NoInfer<Input>,
    options?: SendOptions,
  ): Promise<void> {
    return this.message.sendJob("addToBatch", () => bind(queue, data, options));
  }

  /**
   * Calls `work` and stores its result as JSON, unless an attempt has stored one under `name`.
   * Every attempt gets what that JSON reads as, so a `Date` comes back as a string.
   *
   * A process that dies between the call and the write calls `work` again. Each step of a job needs
   * a name of its own, and cannot hand in follow-ups.
   */
  step<T>(name: string, work: () => T): Promise<AsJson<Awaited<T>>> {
    const what = "the result of a step";
    const encoded = async (): Promise<string> => {
      const value = await work();
      try {
        return value === undefined ? "" : encode(value, what);
      } catch (error) {
        throw hopeless(error, what);
      }
    };
    return this.message.track(async () => {
      if (typeof work !== "function") throw new InvalidError("a step needs a function");
      const stored = await this.message.runStep(name, encoded);
      return stored.length === 0 ? undefined : decode(stored, what);
    }) as Promise<AsJson<Awaited<T>>>;
  }

  /** Stores JSON, such as a percentage. Call it a few times a second at most. */
  progress(value: unknown): Promise<void> {
    return this.message.track(async () => {
      await this.message.storeProgress(encode(value, "the progress"));
    });
  }

  /** How often the job has returned from the dead letters. */
  redrives(): Promise<number> {
    return this.message.redrives();
  }

  /** @internal Decrypted data stays out of logs. */
  [inspect.custom](): string {
    return `<Job ${this.id} of ${this.message.address}, attempt ${this.attempt}>`;
  }
}

function bind<Input>(queue: Target<Input>, data: Input, options?: SendOptions): NewMessage {
  const given: unknown = queue;
  if (typeof given !== "object" || given === null || !("bind" in given)) {
    throw new InvalidError("a follow-up needs its queue, and then its data");
  }
  return queue.bind(data, options);
}
