/** Typed jobs: JSON data at one address, with records and results. */

import { Administration } from "./administration.ts";
import { type Attempt, heldOf } from "./attempt.ts";
import { call, callNow, data as bytes, describe } from "./bridge.ts";
import { sendAll } from "./bulk.ts";
import { FailedError, InvalidError } from "./errors.ts";
import { JobHandle } from "./job-handle.ts";
import { hopeless, Job } from "./job.ts";
import { decode, encode } from "./json.ts";
import {
  copyOf,
  encodeMessage,
  headerList,
  optionsOf,
  PREPARE,
  type Preparable,
  prepare,
  signalOf,
} from "./new-message.ts";
import type {
  AbortOptions,
  AddressOptions,
  Data as Bytes,
  Duration,
  GroupLimits,
  NewMessage,
  Order,
  SendOptions,
  WorkerOptions,
} from "./options.ts";
import type { Producer } from "./producer.ts";
import type { AddressInfo, QueueCounts } from "./results.ts";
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
  /** Time from a send to its outcome, which an outage can use up. Default 30 s. */
  deadline?: Duration | undefined;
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
  readonly #administration: Administration;
  #created: Promise<void> | undefined;
  /** Ends when the schema has checked all data so far. */
  #checked: Promise<void> | undefined;

  /** @internal */
  constructor(
    session: Session,
    producer: () => Producer,
    address: string,
    options: QueueOptions<Data, Result, Input, Returned> | undefined,
  ) {
    const {
      schema,
      resultSchema,
      order,
      group,
      deadline: _,
      keep = "1d",
      ...defaults
    } = optionsOf(options);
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
    this.#administration = new Administration(session);
    // Each job brings its own name, if the defaults need one.
    callNow("checkMessage", [encodeMessage(address, "", { ...this.#defaults, dedupKey: "name" })]);
  }

  /** Stores a job, and fails like `Producer.send`. Within a job use `Job.send`. */
  async send(data: Input, options?: SendOptions): Promise<SentJob<Result>> {
    const message = this.#bind(data, options);
    await message[PREPARE]?.();
    return await this.#sendPrepared(message);
  }

  /** Stores any number of jobs, and fails like `Producer.sendMany`. */
  sendMany(jobs: Iterable<NewJob<Input>>): Promise<SentJob<Result>[]> {
    const bind = (job: NewJob<Input>, index: number): NewMessage => {
      const given: unknown = job;
      if (typeof given !== "object" || given === null || !("data" in given)) {
        throw new InvalidError(`job ${index} is not of the form { data, ...options }`);
      }
      const { data, ...options } = job;
      return this.#bind(data, options, `the data of job ${index}`);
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

  /** Changes these settings of its address, such as `lease`. The others stay. */
  async configure(settings: AddressOptions & { discard?: boolean | undefined }): Promise<void> {
    await this.#ensureAddress();
    await this.#administration.updateAddress(this.address, settings);
  }

  /** Limits all its workers together. It can be called before the first job or worker. */
  async limit(limits: GroupLimits): Promise<void> {
    await this.#administration.limitGroup(this.address, await this.#ensureGroup(), limits);
  }

  /** No further job starts in any worker, for `duration` or until `resume`. */
  async pause(options?: { duration?: Duration | undefined }): Promise<void> {
    await this.#administration.pauseGroup(this.address, await this.#ensureGroup(), options);
  }

  async resume(): Promise<void> {
    await this.#administration.resumeGroup(this.address, await this.#ensureGroup());
  }

  /** Its jobs that have not ended, and its dead letters. It creates nothing. */
  async counts(): Promise<QueueCounts> {
    const [info, letters] = await Promise.all([
      this.#infoOf(this.address),
      this.#infoOf(`${this.address}.dlq`),
    ]);
    const group = info?.groups[this.#origin.group ?? "default"];
    const delayed = info?.delayed ?? 0;
    const running = group?.leased ?? 0;
    const ready = group?.lagMessages ?? (info?.messages ?? 0) - delayed;
    const dead = letters?.messages ?? 0;
    return { waiting: ready - running, running, delayed, dead, isPaused: group?.isPaused ?? false };
  }

  async #infoOf(address: string): Promise<AddressInfo | undefined> {
    try {
      return await this.#administration.addressInfo(address);
    } catch (error) {
      if (error instanceof FailedError && error.code === "no_such_address") return undefined;
      throw error;
    }
  }

  /** Resolves to its name. */
  async #ensureGroup(): Promise<string> {
    const { group = "default" } = this.#origin;
    await this.#ensureAddress();
    await this.#administration.createGroup(this.address, group);
    return group;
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

  #bind(data: unknown, given: SendOptions | undefined, what = "the data"): Preparable {
    const body = encode(data, what);
    const message = copyOf({ ...withDefaults(this.#defaults, given), address: this.address, body });
    if (message.unique) message.dedupKey ??= uniqueName(body);
    const schema = this.#schema;
    message[PREPARE] = schema ? () => this.#check(schema, body, what) : this.#create;
    return message;
  }

  /** Checks end in the order of their calls, so that a slow one does not reorder the sends. */
  async #check(schema: Schema<Input, Data>, body: string, what: string): Promise<void> {
    // What the worker will read, which is not always what was given.
    const check = validate(schema, JSON.parse(body), what);
    await (this.#checked = Promise.allSettled([this.#checked, check]).then(() => undefined));
    await check;
    await this.#create();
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

/** Headers are merged by name, and a job's own `delay` or `at` replaces both. */
function withDefaults(defaults: SendOptions, given: SendOptions | undefined): SendOptions {
  const own = optionsOf(given);
  const options = { ...defaults };
  if (own.delay !== undefined || own.at !== undefined) options.delay = options.at = undefined;
  for (const [name, value] of Object.entries(own)) {
    if (name === "address" || name === "body") {
      throw new InvalidError(`there is no option \`${name}\``);
    }
    if (value !== undefined) Reflect.set(options, name, value);
  }
  if (defaults.headers !== undefined && own.headers !== undefined) {
    options.headers = new Map([...headerList(defaults.headers), ...headerList(own.headers)]);
  }
  return options;
}
