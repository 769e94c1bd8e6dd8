/** Runs the handlers of a worker. The native module says when a job starts or is cancelled. */

import { Attempt, heldOf } from "./attempt.ts";
import { call, callFor, callNow, checkSignal, forget, tell } from "./bridge.ts";
import { InvalidError, JobCancelledError } from "./errors.ts";
import { warn } from "./log.ts";
import { optionsOf } from "./new-message.ts";
import type { WorkerOptions } from "./options.ts";
import type { Session } from "./session.ts";
import { stopAtSignals } from "./signals.ts";
import type { ObjectId, WorkerEvent } from "./verbs.ts";
import { verdictOf } from "./verdict.ts";

/**
 * Does one job. `signal` aborts when the lease is lost, after `jobTimeout`, or `grace` after the
 * stop; what the handler does from then on no longer counts.
 */
export type Handler = (message: Attempt, signal: AbortSignal) => unknown;

/** Resolves to a consumer, and the name of its group. */
type Subscribe = (signal: AbortSignal) => Promise<[ObjectId, string]>;

interface Running {
  message: Attempt;
  cancellation: AbortController;
}

const CAUSES = {
  lease_lost: "its lease is lost, or its message was cancelled",
  job_timeout: "it has exceeded the jobTimeout",
  stopped: "the worker has stopped, and the grace time is over",
};

/** @internal Sorts out the arguments of `run`, whose options can be left out. */
export function workerArguments<Options extends object, F extends (...args: never[]) => unknown>(
  first: Options | F,
  second: F | undefined,
): [Partial<Options>, F] {
  if (typeof first === "function" && second === undefined) return [{}, first];
  if (typeof first === "function" || typeof second !== "function") {
    throw new InvalidError("run takes options, which can be left out, and then a function");
  }
  return [optionsOf(first), second];
}

/**
 * A worker that runs, from `Queue.run` or `Consumer.run`. It keeps the process alive.
 *
 * Outages do not end it. It ends with an error if its group is removed, or if it may not consume.
 */
export class Worker implements AsyncDisposable {
  readonly #session: Session;
  readonly #handler: Handler;
  readonly #running = new Map<number, Running>();
  readonly #stopping = new AbortController();
  readonly #ready = Promise.withResolvers<void>();
  readonly #closed: Promise<void>;
  #isObserved = false;
  #native: ObjectId | undefined;
  #group = "";

  /** @internal */
  constructor(session: Session, options: WorkerOptions, subscribe: Subscribe, handler: Handler) {
    const { signal, stopOnSignals = true, grace = "10s", ...others } = options;
    const config = { ...others, grace };
    checkSignal(signal);
    callNow("checkWorker", [session.client, config]);
    this.#session = session;
    this.#handler = handler;
    this.#closed = this.#live(config, subscribe, signal, stopOnSignals);
    this.#closed.then(this.#ready.resolve, this.#ready.reject);
    // Both report the error below, in place of an unhandled rejection.
    this.#ready.promise.catch(() => undefined);
    this.#closed.catch((error: unknown) => {
      warn("a worker has ended", error);
      if (!this.#isObserved) process.exitCode ??= 1;
    });
  }

  /** Resolves when the worker has joined its group, and rejects if it cannot. */
  get ready(): Promise<void> {
    this.#isObserved = true;
    return this.#ready.promise;
  }

  /** Resolves when the worker has stopped, and rejects if an error has ended it. */
  get closed(): Promise<void> {
    this.#isObserved = true;
    return this.#closed;
  }

  /**
   * Starts no more jobs, and waits for those that run. After the grace time, or at once with `now`,
   * they are cancelled and go back without a failed attempt. So a handler must not await it.
   */
  async close(options?: { now?: boolean | undefined }): Promise<void> {
    this.#stop(optionsOf(options).now === true);
    await this.closed;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #stop(isNow: boolean): void {
    this.#stopping.abort();
    if (this.#native !== undefined) tell("stopWorker", [this.#native, isNow]);
  }

  async #live(
    config: object,
    subscribe: Subscribe,
    signal: AbortSignal | undefined,
    stopOnSignals: boolean,
  ): Promise<void> {
    const stop = (): void => this.#stop(false);
    const stopAndWait = async (isNow = false): Promise<void> => {
      this.#stop(isNow);
      await Promise.allSettled([this.#closed]);
    };
    using cleanup = new DisposableStack();
    if (stopOnSignals) cleanup.use(stopAtSignals(stopAndWait));
    this.#session.workers.add(stopAndWait);
    cleanup.defer(() => this.#session.workers.delete(stopAndWait));
    signal?.addEventListener("abort", stop);
    cleanup.defer(() => signal?.removeEventListener("abort", stop));
    if (signal?.aborted) stop();

    const stopping = this.#stopping.signal;
    let consumer: ObjectId;
    try {
      [consumer, this.#group] = await subscribe(stopping);
    } catch (error) {
      if (stopping.aborted && error === stopping.reason) return;
      throw error;
    }
    const native = await call("startWorker", [consumer, config]);
    cleanup.defer(() => forget(native));
    this.#native = native;
    if (stopping.aborted) stop();
    this.#ready.resolve();
    await this.#serve(native);
  }

  async #serve(native: ObjectId): Promise<void> {
    for (;;) {
      const [events, bytes] = await callFor("events", [native], (...both) => both);
      if (events === null) return;
      for (const event of events) this.#carryOut(native, event, bytes);
    }
  }

  #carryOut(native: ObjectId, event: WorkerEvent, bytes: Buffer): void {
    if (event.kind === "warning") return warn(event.text);
    if (event.kind === "start") {
      const message = new Attempt(this.#session, event.message, bytes);
      const job = { message, cancellation: new AbortController() };
      this.#running.set(event.job, job);
      return void this.#perform(native, event.job, job);
    }
    const job = this.#running.get(event.job);
    if (job === undefined) return;
    if (event.kind === "cancel") {
      const { id, address } = job.message;
      const why = `job ${id} of ${address} is cancelled: ${CAUSES[event.cause]}`;
      if (event.cause !== "stopped") warn(why);
      job.cancellation.abort(new JobCancelledError(why, event.cause));
    } else {
      warn(`job ${job.message.id} ignores its signal, and may run beside its next attempt`);
      this.#running.delete(event.job);
      forget(heldOf(job.message));
    }
  }

  /** Never rejects. */
  async #perform(native: ObjectId, number: number, job: Running): Promise<void> {
    const { message, cancellation } = job;
    const { signal } = cancellation;
    const finished = [native, number, heldOf(message)];
    try {
      // An earlier handler of the same step may have stopped the worker.
      if (this.#stopping.signal.aborted) return tell("finish", [...finished, "release"]);
      await this.#session.tracing.process(message, this.#group, () =>
        this.#handler(message, signal),
      );
      const handIns = message.finishHandIns();
      if (handIns) await handIns;
      tell("finish", [...finished, "ack"]);
    } catch (error) {
      if (signal.aborted) return tell("finish", [...finished, "release"]);
      const fail = (why: unknown): Promise<null> =>
        call("finish", [...finished, verdictOf(message, why)]);
      // The delay of a `Retry` can be invalid.
      await fail(error).catch(fail);
    } finally {
      this.#running.delete(number);
    }
  }
}
