/** A job of a queue that was sent, with its result decoded. */

import { NoSuchJobError } from "./errors.ts";
import { JobHandle, type JobPlace } from "./job-handle.ts";
import { decode } from "./json.ts";
import type { AbortOptions } from "./options.ts";
import type { JobRecord, MessageStatus } from "./results.ts";
import { type Schema, validate } from "./schema.ts";
import type { Session } from "./session.ts";

/** @internal What the jobs of one queue share. */
export interface Origin<Result> {
  session: Session;
  address: string;
  group: string | undefined;
  resultSchema: Schema<unknown, Result> | undefined;
}

/** @internal */
export function noSuchJob(address: string): NoSuchJobError {
  return new NoSuchJobError(`the cluster knows no such job at ${address}`, "no_such_job");
}

/** A job that was sent, from `Queue.send` or `Queue.find`. */
export class SentJob<Result = unknown> {
  /** `Queue.find` takes it, in any process. */
  readonly id: string;
  /** An earlier job has its `dedupKey`. Nothing was stored, and this is that job. */
  readonly deduplicated: boolean;
  readonly #origin: Origin<Result>;
  readonly #place: JobPlace;

  /** @internal */
  constructor(origin: Origin<Result>, place: JobPlace & { id: string; deduplicated?: boolean }) {
    this.id = place.id;
    this.deduplicated = place.deduplicated ?? false;
    this.#origin = origin;
    this.#place = place;
  }

  /**
   * Waits for what the handler returns, also through its retries and through outages.
   *
   * Rejects with `JobFailedError`, `RecordGoneError` or `NoSuchJobError`.
   */
  async result(options?: AbortOptions): Promise<Result> {
    return await this.#decodeResult(await this.#handle().result(options));
  }

  /** Its state, its attempts and its progress now. */
  async record(options?: AbortOptions): Promise<JobRecord<Result, unknown>> {
    return await this.#decode(await this.#handle().record(options));
  }

  /** Waits for its end, good or bad. */
  async wait(options?: AbortOptions): Promise<JobRecord<Result, unknown>> {
    return await this.#decode(await this.#handle().wait(options));
  }

  /** Yields its record now and after changes of state or progress, until it has ended. */
  async *watch(options?: AbortOptions): AsyncGenerator<JobRecord<Result, unknown>, void> {
    const handle = this.#handle();
    let record = await handle.record(options);
    for (;;) {
      const decoded = await this.#decode(record);
      yield decoded;
      if (decoded.hasEnded) return;
      record = await handle.changed(record, options);
    }
  }

  /** Deletes the job. If it runs, its signal aborts and its follow-ups are dropped. */
  cancel(): Promise<MessageStatus> {
    return this.#handle().cancel();
  }

  #handle(): JobHandle {
    const { session, address, group } = this.#origin;
    const { id, shard, offset } = this.#place;
    return new JobHandle(session, { id, address, group, shard, offset });
  }

  async #decodeResult(body: Buffer | undefined): Promise<Result> {
    const value = body && decode(body, "the result");
    const schema = this.#origin.resultSchema;
    return schema ? await validate(schema, value, "the result") : (value as Result);
  }

  async #decode(record: JobRecord | undefined): Promise<JobRecord<Result, unknown>> {
    if (record === undefined) throw noSuchJob(this.#origin.address);
    return {
      ...record,
      progress: record.progress && decode(record.progress, "the progress"),
      result: record.result && (await this.#decodeResult(record.result)),
    };
  }
}
