/** Connects, and makes the other handles. */

import { Administration } from "./administration.ts";
import { wellFormed } from "./attempt.ts";
import { call, callFor, callNow, forget } from "./bridge.ts";
import { Consumer } from "./consumer.ts";
import { dateOf, JobHandle, placeOf } from "./job-handle.ts";
import { headersOf, Message, messagesOf, part } from "./message.ts";
import { encodeMessage, listOf, optionsOf, refuseOthers, signalOf } from "./new-message.ts";
import type {
  AbortOptions,
  AsJson,
  Callbacks,
  ConnectOptions,
  Data,
  Duration,
  JobName,
  NewMessage,
  ProducerOptions,
  SendOptions,
  Start,
  SubscribeOptions,
} from "./options.ts";
import { Producer } from "./producer.ts";
import { Puller } from "./puller.ts";
import { Queue, type QueueOptions } from "./queue.ts";
import type { BatchInfo, ConnectionState, ReceiptStatus, Reply } from "./results.ts";
import { Session } from "./session.ts";
import { loadTracing, NO_TRACING } from "./tracing.ts";
import type { BatchFields } from "./verbs.ts";

/** More than elsewhere, because a send that has to wait costs the event loop more. */
const IN_FLIGHT_DEFAULT = 4096;
/** Jobs of a batch that are handed over at a time. */
const BATCH_SENDS_MAX = 256;

/**
 * Connects to `swarmmq://HOST[:PORT],HOST[:PORT]?keyring=PATH`. Without a URL it reads
 * `SWARMMQ_SERVERS` and `SWARMMQ_KEYRING`.
 *
 * Rejects with `ConfigurationError`, `UnreachableError`, or `FailedError` if the cluster refuses.
 */
export function connect(options?: ConnectOptions): Promise<Client>;
export function connect(url: string | undefined, options?: ConnectOptions): Promise<Client>;
export async function connect(
  first?: string | ConnectOptions,
  second?: ConnectOptions,
): Promise<Client> {
  const url = typeof first === "string" ? first : null;
  const { tracing, signal, ...options } = optionsOf(
    typeof first === "string" || first === undefined ? second : first,
  );
  const spans = tracing ? await loadTracing() : NO_TRACING;
  return new Client(new Session(await call("connect", [url, options], signal), spans));
}

function batchOf(fields: BatchFields): BatchInfo {
  return { ...fields, openedAt: new Date(fields.openedAt), endedAt: dateOf(fields.endedAt) };
}

/**
 * A client of one cluster, from `connect`. It reconnects by itself. One is enough for a thread.
 *
 * It keeps the process alive only while a call waits or a worker runs.
 */
export class Client extends Administration implements AsyncDisposable {
  readonly #session: Session;
  /** Sends the jobs of all queues. */
  #producer: Producer | undefined;

  /** @internal */
  constructor(session: Session) {
    super(session);
    this.#session = session;
  }

  /**
   * Stops its workers, finishes what producers were given, and releases what consumers hold.
   *
   * After the workers it takes at most `closeTimeout`. A message without a response by then has an
   * unknown outcome.
   */
  close(): Promise<void> {
    return this.#session.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** For a readiness probe. */
  get connectionState(): ConnectionState {
    return callNow("connectionState", [this.#session.client]);
  }

  /** Why the changed keyring file cannot be used. The client keeps its keys meanwhile. */
  async keyringProblem(): Promise<string | undefined> {
    return (await call("keyringProblem", [this.#session.client])) ?? undefined;
  }

  /** The typed jobs of an address. It sends nothing, and needs no closing. */
  queue<Data = unknown, Result = unknown>(
    address: string,
    options?: Omit<QueueOptions<never, never>, "schema" | "resultSchema"> & {
      schema?: undefined;
      resultSchema?: undefined;
    },
  ): Queue<AsJson<Data>, AsJson<Result>, Data, Result>;
  /** The same, with types from its schemas. */
  queue<Data = unknown, Result = unknown, Input = Data, Returned = Result>(
    address: string,
    options: QueueOptions<Data, Result, Input, Returned>,
  ): Queue<Data, Result, Input, Returned>;
  queue(address: string, options?: QueueOptions<unknown, unknown>): Queue {
    const { deadline } = optionsOf(options);
    const own = deadline === undefined ? undefined : this.producer({ deadline });
    return new Queue(this.#session, () => own ?? this.#sharedProducer(), address, options);
  }

  #sharedProducer(): Producer {
    return (this.#producer ??= this.producer());
  }

  /**
   * Sends any number of jobs as a batch, and resolves to its id when all are stored. After an error
   * the batch fails. Within a job use `sendBatch` of the job.
   */
  async sendBatch(
    jobs: Iterable<NewMessage> | AsyncIterable<NewMessage>,
    callbacks?: Callbacks,
  ): Promise<string> {
    const isAsync = Symbol.asyncIterator in Object(jobs);
    const all = isAsync ? jobs : listOf(jobs as Iterable<NewMessage>);
    using batch = await this.#sharedProducer().batch(callbacks);
    const sends: Promise<void>[] = [];
    for await (const job of all) {
      if (sends.push(batch.send(job)) === BATCH_SENDS_MAX) await Promise.all(sends.splice(0));
    }
    await Promise.all(sends);
    await batch.close();
    return batch.id;
  }

  /** The counts of a batch. Rejects with `NoSuchJobError` if the cluster does not know it. */
  batchInfo(id: string): Promise<BatchInfo> {
    return callFor("batchInfo", [this.#session.client, id], batchOf);
  }

  /** Waits until a batch has succeeded or failed. */
  async waitForBatch(id: string, options?: AbortOptions): Promise<BatchInfo> {
    return await callFor(
      "waitForBatch",
      [this.#session.client, id, {}],
      batchOf,
      signalOf(options),
    );
  }

  /** Yields the counts of a batch at an interval, by default 250 ms, and once at its end. */
  async *watchBatch(
    id: string,
    options?: AbortOptions & { every?: Duration | undefined },
  ): AsyncGenerator<BatchInfo, void> {
    const { every = 250, ...others } = optionsOf(options);
    const args = [this.#session.client, id, { every }];
    let info = await this.batchInfo(id);
    yield info;
    while (!info.hasEnded) {
      info = await callFor("waitForBatch", args, batchOf, signalOf(others));
      yield info;
    }
  }

  /** Names a job. Without `group` its record is that of the only group, or of `default`. */
  job(name: JobName, options?: { group?: string | undefined }): JobHandle {
    const { group, ...others } = optionsOf(options);
    refuseOthers(others);
    return new JobHandle(this.#session, { ...placeOf(name), group });
  }

  /** Creates a producer of messages of bytes. Keep it: one is enough for a thread. */
  producer(options?: ProducerOptions): Producer {
    return new Producer(this.#session, callNow("openProducer", this.#producerArgs(null, options)));
  }

  /** Takes over the producer `name`. Its earlier holder then gets the code `fenced`. */
  async namedProducer(name: string, options?: ProducerOptions): Promise<Producer> {
    const args = this.#producerArgs(name ?? "", options);
    return new Producer(this.#session, await call("openProducer", args));
  }

  #producerArgs(name: string | null, options: ProducerOptions | undefined): unknown[] {
    const { inFlight = IN_FLIGHT_DEFAULT, ...others } = optionsOf(options);
    return [this.#session.client, name, { ...others, inFlight }];
  }

  /**
   * Joins a group of one address, of several, or of a wildcard such as `shop.>`. Creates address
   * and group if they do not exist.
   */
  async subscribe(
    addresses: string | Iterable<string>,
    options?: SubscribeOptions & AbortOptions,
  ): Promise<Consumer> {
    const names = typeof addresses === "string" ? [addresses] : [...listOf(addresses)];
    const { signal, ...others } = optionsOf(options);
    const [id, group] = await call("subscribe", [this.#session.client, names, others], signal);
    return new Consumer(this.#session, id, group);
  }

  /**
   * Sends a request and waits for its reply. The request expires after `timeout`, by default 30 s.
   *
   * `UnknownOutcomeError`: no reply came, but a responder may have done its work. `FailedError`
   * with the code `no_such_address`: no responder has ever subscribed.
   */
  async request(
    address: string,
    body: Data,
    options?: SendOptions & AbortOptions & { timeout?: Duration | undefined },
  ): Promise<Reply> {
    const { timeout = "30s", signal, ...others } = optionsOf(options);
    return await this.#session.tracing.send(address, (context) =>
      callFor(
        "request",
        [this.#session.client, encodeMessage(address, body, others, context), timeout],
        (reply, bytes) => ({
          id: reply.id,
          headers: headersOf(bytes, reply.headers),
          body: part(bytes, reply.body),
        }),
        signal,
      ),
    );
  }

  /** Reads messages without leasing them, oldest first in each shard, and by default 100. */
  async peek(
    address: string,
    options?: { start?: Start | undefined; messagesMax?: number | undefined },
  ): Promise<Message[]> {
    const { messagesMax = 100, ...others } = optionsOf(options);
    const args = [this.#session.client, address, { ...others, messagesMax }];
    return await callFor("peek", args, (all, bytes) => all.map((it) => new Message(it, bytes)));
  }

  /**
   * Yields stored messages and then new ones, without leasing them. It never ends by itself.
   *
   * Fails with the code `position_gone` if a message is deleted before it is read.
   */
  async *follow(
    address: string,
    options?: AbortOptions & { start?: Start | undefined },
  ): AsyncGenerator<Message, never> {
    const { signal, ...others } = optionsOf(options);
    const follower = await call("follow", [this.#session.client, address, others], signal);
    try {
      for (;;) {
        yield* await callFor(
          "nextPage",
          [follower],
          (page, bytes) => messagesOf(page, (fields) => new Message(fields, bytes)),
          signal,
        );
      }
    } finally {
      forget(follower);
    }
  }

  /** Returns a puller of this group. Creates address and group if they do not exist. */
  async puller(address: string, group = "default"): Promise<Puller> {
    await call("openPuller", [this.#session.client, address, group]);
    return new Puller(this.#session, address, group);
  }

  /**
   * Acknowledges a pulled message. Only the result `done` means that this call did it.
   *
   * With `late` it also works after the lease, unless another consumer has the message. After an
   * `UnknownOutcomeError`, any use of a receipt can be repeated safely.
   */
  async ack(receipt: string, options?: { late?: boolean | undefined }): Promise<ReceiptStatus> {
    return await this.#useReceipt(receipt, { ack: optionsOf(options) });
  }

  /** Extends or shortens the lease of a pulled message, so that it ends `lease` from now. */
  setLease(receipt: string, lease: Duration): Promise<ReceiptStatus> {
    return this.#useReceipt(receipt, { setLease: { lease } });
  }

  /** Returns a pulled message, which is ready again after `delay`. No failure counts. */
  async release(
    receipt: string,
    options?: { delay?: Duration | undefined },
  ): Promise<ReceiptStatus> {
    return await this.#useReceipt(receipt, { release: optionsOf(options) });
  }

  /** Like `Received.retry`, for a pulled message. */
  async retry(
    receipt: string,
    reason = "",
    options?: { delay?: Duration | undefined },
  ): Promise<ReceiptStatus> {
    const retry = { ...optionsOf(options), reason: wellFormed(reason) };
    return await this.#useReceipt(receipt, { retry });
  }

  /** Like `Received.deadLetter`, for a pulled message. */
  async deadLetter(receipt: string, reason: string): Promise<ReceiptStatus> {
    return await this.#useReceipt(receipt, { deadLetter: { reason: wellFormed(reason) } });
  }

  #useReceipt(receipt: string, action: object): Promise<ReceiptStatus> {
    return call("useReceipt", [this.#session.client, receipt, action]);
  }
}
