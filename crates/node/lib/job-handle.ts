/** Names a job, and reads its record. */

import { call, callFor, data } from "./bridge.ts";
import { InvalidError } from "./errors.ts";
import { Message, part } from "./message.ts";
import { optionsOf, signalOf } from "./new-message.ts";
import type { AbortOptions, JobName } from "./options.ts";
import type { JobRecord, MessageStatus } from "./results.ts";
import type { Session } from "./session.ts";
import type { RecordFields } from "./verbs.ts";

/** @internal A name, with the group and what a receipt says. */
export interface JobPlace {
  id?: string | undefined;
  address?: string | undefined;
  dedupKey?: unknown;
  group?: string | undefined;
  shard?: number | undefined;
  offset?: number | null | undefined;
}

/** @internal */
export function placeOf(name: JobName): JobPlace {
  if (typeof name === "string") return { id: name };
  const given: unknown = name;
  if (typeof given !== "object" || given === null) {
    throw new InvalidError("give either the id of a job, or an address and a dedupKey");
  }
  const { id, address, dedupKey }: JobPlace = name;
  return { id, address, dedupKey };
}

/** @internal The call that takes the result has to follow at once. */
export function encodePlace(place: JobPlace): object {
  if (place.dedupKey === undefined) return place;
  return { ...place, dedupKey: data(place.dedupKey, "a dedupKey") };
}

/** @internal */
export function dateOf(milliseconds: number | null): Date | null {
  return milliseconds === null ? null : new Date(milliseconds);
}

function recordOf(fields: RecordFields | null, bytes: Buffer): JobRecord | undefined {
  if (fields === null) return undefined;
  return {
    ...fields,
    attempts: fields.attempts.map(([at, reason]) => ({ at: new Date(at), reason })),
    dueAt: dateOf(fields.dueAt),
    endedAt: dateOf(fields.endedAt),
    keptUntil: dateOf(fields.keptUntil),
    progress: fields.progress ? part(bytes, fields.progress) : undefined,
    result: fields.result ? part(bytes, fields.result) : undefined,
    message: fields.message ? new Message(fields.message, bytes) : undefined,
  };
}

export interface RecordOptions extends AbortOptions {
  /** Also read the job's own message. */
  withMessage?: boolean | undefined;
}

/**
 * Names a job, from `Client.job`. Its sender, the consumers of its group and the administrators of
 * its address may use it. A record is `undefined` if the cluster knows no such job.
 */
export class JobHandle {
  readonly #session: Session;
  readonly #place: JobPlace;

  /** @internal */
  constructor(session: Session, place: JobPlace) {
    this.#session = session;
    this.#place = place;
  }

  /** The record now. */
  record(options?: RecordOptions): Promise<JobRecord | undefined> {
    return this.#read("now", options);
  }

  /**
   * Waits until the record differs from `known` in its job, its state or its progress. With
   * `undefined` it waits for a job with the name. A start can be reported up to 2 s late.
   */
  changed(known: JobRecord | undefined, options?: RecordOptions): Promise<JobRecord | undefined> {
    return this.#read({ changed: known?.version ?? "0" }, options);
  }

  /** Waits until the job has ended, also through outages. */
  wait(options?: RecordOptions): Promise<JobRecord | undefined> {
    return this.#read("ended", options);
  }

  /**
   * Waits for the result. `undefined`: the job has succeeded without one.
   *
   * Rejects with `JobFailedError`, `RecordGoneError` or `NoSuchJobError`.
   */
  async result(options?: AbortOptions): Promise<Buffer | undefined> {
    const signal = signalOf(options);
    const args = [this.#session.client, encodePlace(this.#place)];
    return await callFor("result", args, (it, bytes) => (it ? part(bytes, it) : undefined), signal);
  }

  /** Like `Client.cancelMessage`, but it also stops a job that runs. */
  async cancel(): Promise<MessageStatus> {
    return await call("cancelJob", [this.#session.client, encodePlace(this.#place)]);
  }

  async #read(until: unknown, options: RecordOptions | undefined): Promise<JobRecord | undefined> {
    const { signal, ...others } = optionsOf(options);
    const args = [this.#session.client, encodePlace(this.#place), until, others];
    return await callFor("record", args, recordOf, signal);
  }
}
