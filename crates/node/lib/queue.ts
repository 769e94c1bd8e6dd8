/** Typed jobs: JSON data at one address, with records and results. */

import { type Attempt, heldOf } from "./attempt.ts";
import { call, data as bytes, describe } from "./bridge.ts";
import { sendAll } from "./bulk.ts";
import { InvalidError } from "./errors.ts";
import { JobHandle } from "./job-handle.ts";
import { hopeless, Job } from "./job.ts";
import { decode, encode } from "./json.ts";
import { optionsOf, PREPARE, type Preparable, prepare, signalOf } from "./new-message.ts";
import type {
  AbortOptions,
  Data as Bytes,
  NewMessage,
  Order,
  SendOptions,
  WorkerOptions,
} from "./options.ts";
import type { Producer } from "./producer.ts";
import { checkSchema, type Schema, validate } from "./schema.ts";
import { noSuchJob, type Origin, SentJob } from "./sent-job.ts";
import type { Session } from "./session.ts";
import { uniqueName } from "./unique-name.ts";
import { Worker, workerArguments } from "./worker.ts";

const CONCURRENCY_DEFAULT = 8;
/** The default of a consumer, which also limits the jobs of a worker. */
const CREDIT_MIN = 256;

/** The options of a message are the defaults of the queue's jobs. `keep` is a day by default. */
export interface QueueOptions<Data, Result, Input = Data, Returned = Result> extends SendOptions {
  /** Checks the data of a job when it is sent, and again in the worker, which gets its output. */
  schema?: Schema<Input, Data> | undefined;
  /** The same for what a handler returns. */
  resultSchema?: Schema<Returned, Result> | undefined;
  /** Order that the address must have, or is created with. Default: any, and `none`. */
  order?: Order | undefined;
  /** The group of its workers and records. Each group does all jobs. Default `default`. */
  group?: string | undefined;
}

/** One job of `Queue.sendMany`. */
export interface NewJob<Input> extends SendOptions {
  data: Input;
}

/** Does one job, and returns its result. `signal` is that of a `Handler`. */
export type JobHandler<Data, Result> = (
  job: Job<Data>,
  signal: AbortSignal,
) => Result | PromiseLike<Result>;

/**
 * The jobs of one address, from `Client.queue`. Their data and results are JSON, so Python and Rust
 * can send and run them too.
 *
 * `Input` and `Returned` differ from `Data` and `Result` only if a schema transforms its values.
 */
export class Queue<Data = unknown, Result = unknown, Input = Data, Returned = Result> {
  readonly address: string;
  readonly #origin: Origin<Result>;
  readonly #producer: () => Producer;
  readonly #schema: Schema<Input, Data> | undefined;
  readonly #order: Order | undefined;
  readonly #defaults: SendOptions;
  #created: Promise<void> | undefined;

  /** @internal */
  constructor(
    session: Session,
    producer: () => Producer,
    address: string,
    options: QueueOptions<Data, Result, Input, Returned> | undefined,
  ) {
    const { schema, resultSchema, order, group, keep = "1d", ...defaults } = optionsOf(options);
    if (typeof address !== "string") {
      throw new InvalidError(`an address is a string, not ${describe(address)}`);
    }
    checkSchema(schema, "schema");
    checkSchema(resultSchema, "resultSchema");
    this.address = address;
    this.#origin = { session, address, group, resultSchema };
    this.#producer = producer;
    this.#schema = schema;
    this.#order = order;
    this.#defaults = { ...defaults, keep };
  }

  /** Stores a job, and fails like `Producer.send`. Within a job use `Job.send`. */
  async send(data: Input, options?: SendOptions): Promise<SentJob<Result>> {
    const message = this.#bind(data, options);
    await message[PREPARE]?.();
    return await this.#sendPrepared(message);
  }

  /** Stores any number of jobs, and fails like `Producer.sendMany`. */
  sendMany(jobs: Iterable<NewJob<Input>>): Promise<SentJob<Result>[]> {
    const bind = (job: NewJob<Input>): NewMessage => {
      const { data, ...options } = optionsOf(job);
      return this.#bind(data, options);
    };
    return sendAll(jobs, bind, prepare, (message) => this.#sendPrepared(message));
  }

  /** The job as a value, for a batch, a callback or a schedule. It sends nothing. */
  bind(data: Input, options?: SendOptions): NewMessage {
    return this.#bind(data, options);
  }

  /**
   * The job with this id, or the latest with this `dedupKey`. Rejects with `NoSuchJobError`.
   *
   * With `wait` it waits for a name that a follow-up has yet to bring.
   */
  async find(
    name: string | { dedupKey: Bytes },
    options?: AbortOptions & { wait?: boolean | undefined },
  ): Promise<SentJob<Result>> {
    const { wait, ...others } = optionsOf(options);
    const signal = signalOf(others);
    const { session, address, group } = this.#origin;
    const sought = typeof name === "string" ? { id: name } : { dedupKey: optionsOf(name).dedupKey };
    const handle = new JobHandle(session, { ...sought, address, group });
    let record = await handle.record({ signal });
    if (wait) record ??= await handle.changed(undefined, { signal });
    if (record === undefined) throw noSuchJob(address);
    return new SentJob(this.#origin, { id: record.id });
  }

  /**
   * Starts a worker. What `handler` returns is the result of the job. An error counts as a failed
   * attempt: see also `Retry` and `DeadLetter`.
   */
  run(handler: JobHandler<Data, Returned>): Worker;
  run(options: WorkerOptions, handler: JobHandler<Data, Returned>): Worker;
  run(
    first: WorkerOptions | JobHandler<Data, Returned>,
    second?: JobHandler<Data, Returned>,
  ): Worker {
    const [options, handler] = workerArguments<WorkerOptions, JobHandler<Data, Returned>>(
      first,
      second,
    );
    const { concurrency = CONCURRENCY_DEFAULT } = options;
    const { session, address, group } = this.#origin;
    const subscribe = async (signal: AbortSignal): Promise<[number, string]> => {
      await call("ensureAddress", [session.client, address, this.#order ?? null], signal);
      const creditMessages = Math.max(CREDIT_MIN, concurrency);
      return await call(
        "subscribe",
        [session.client, [address], { group, creditMessages }],
        signal,
      );
    };
    return new Worker(session, { ...options, concurrency }, subscribe, (message, signal) =>
      this.#perform(handler, message, signal),
    );
  }

  #bind(data: unknown, given: SendOptions | undefined): Preparable {
    const body = encode(data, "the data");
    const schema = this.#schema;
    const message: Preparable = { ...this.#defaults, address: this.address, body };
    for (const [name, value] of Object.entries(optionsOf(given))) {
      if (name === "address" || name === "body") {
        throw new InvalidError(`there is no option \`${name}\``);
      }
      if (value !== undefined) Reflect.set(message, name, value);
    }
    if (message.unique) message.dedupKey ??= uniqueName(body);
    message[PREPARE] = schema
      ? async () => {
          // What the worker will read, which is not always what was given.
          await validate(schema, JSON.parse(body), "the data");
          await this.#create();
        }
      : this.#create;
    return message;
  }

  /** A send would create the address with the order `total`. */
  readonly #create = (): Promise<void> =>
    (this.#created ??= this.#ensureAddress().catch((error: unknown) => {
      this.#created = undefined;
      throw error;
    }));

  async #ensureAddress(): Promise<void> {
    await call("ensureAddress", [this.#origin.session.client, this.address, this.#order ?? null]);
  }

  async #sendPrepared(message: NewMessage): Promise<SentJob<Result>> {
    return new SentJob(this.#origin, await this.#producer().sendPrepared(message));
  }

  async #perform(
    handler: JobHandler<Data, Returned>,
    message: Attempt,
    signal: AbortSignal,
  ): Promise<void> {
    let data: unknown;
    try {
      const { body } = message;
      data = body.length === 0 ? {} : decode(body, "the data");
      if (this.#schema) data = await validate(this.#schema, data, "the data");
    } catch (error) {
      throw hopeless(error, "the data");
    }
    const result = await handler(new Job(message, data as Data), signal);
    const { resultSchema } = this.#origin;
    try {
      const body = result === undefined ? undefined : encode(result, "the result");
      if (resultSchema) await validate(resultSchema, body && JSON.parse(body), "the result");
      if (body !== undefined) await call("setResult", [heldOf(message), bytes(body, "the result")]);
    } catch (error) {
      throw hopeless(error, "the result");
    }
  }
}
