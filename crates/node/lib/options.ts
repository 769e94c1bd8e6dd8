/** Types of arguments. An option that is `undefined` has its default. */

/** Text is sent as UTF-8. Bytes are copied by the call that takes them. */
export type Data = string | Uint8Array;
/** Milliseconds, text with a unit such as `"30s"` or `"7d"`, or a `Temporal.Duration`. */
export type Duration =
  | number
  | `${number}${"ms" | "s" | "m" | "h" | "d"}`
  | { readonly blank: boolean; toJSON(): string };
/** A `Date` or a `Temporal.Instant`. */
export type Time = Date | { readonly epochNanoseconds: bigint; toJSON(): string };
export type Order = "total" | "key" | "none";
/** Text can also be the `position` of a message, or `"after:" + position`. */
export type Start = "oldest" | "end" | (string & {}) | Time;

export interface AbortOptions {
  /** Ends the wait, which rejects with the reason of the signal. Nothing is lost. */
  signal?: AbortSignal | undefined;
}

export interface ConnectOptions extends AbortOptions {
  /** How long `connect` tries. Default 10 s. After its success the client never gives up. */
  connectTimeout?: Duration | undefined;
  /** Time for administration, `peek` and receipts. Default 30 s. */
  deadline?: Duration | undefined;
  /** Longest wait of `close`, after its workers have stopped. Default 5 s. */
  closeTimeout?: Duration | undefined;
  /** Silence after which a connection counts as broken. Default 10 s. */
  keepaliveTimeout?: Duration | undefined;
  /** False: use only the listed servers, and do not connect to leaders. Default true. */
  direct?: boolean | undefined;
  /** Whether a message of a producer creates its address. Default true. */
  sendsCreate?: boolean | undefined;
  /** Prefer a gateway in this zone. Without a URL the default is `SWARMMQ_ZONE`. */
  zone?: string | undefined;
  /** Create spans of OpenTelemetry, and carry their context in messages. Default false. */
  tracing?: boolean | undefined;
}

export interface ProducerOptions {
  /** Messages without an outcome, beyond which a send waits for its turn. Default 4,096. */
  inFlight?: number | undefined;
  /** Time from the call to the outcome of a message. Default 30 s. */
  deadline?: Duration | undefined;
  /** Order that addresses must have, or are created with. Default: any, and `total`. */
  order?: Order | undefined;
  /** Compress before encryption. Not where a secret stands next to text that others choose. */
  compress?: boolean | undefined;
  /** Addresses for which nodes can read the trace context. */
  revealTraceContext?: readonly string[] | undefined;
}

export interface SendOptions {
  /** Messages with the same key keep their order, except with order `none`. At most 256 bytes. */
  key?: Data | undefined;
  /** Encrypted with the body. At most 32, and 8 KiB. */
  headers?: Readonly<Record<string, Data>> | Iterable<readonly [string, Data]> | undefined;
  /** Name of the message. It is taken while that is stored, and by default 24 hours longer. */
  dedupKey?: Data | undefined;
  /** Take the place of the message with this name. Fails with `too_late` if a group has had it. */
  replace?: boolean | undefined;
  /** Take the name for exactly this time, whatever becomes of the message. */
  dedupFor?: Duration | undefined;
  /** Deliver no earlier than this long after the message is stored. */
  delay?: Duration | undefined;
  /** Deliver no earlier than this time of the cluster's clock. */
  at?: Time | undefined;
  /** No delivery begins later than this long after the message is stored. */
  ttl?: Duration | undefined;
  /** For the orders `key` and `none`. */
  priority?: "high" | "normal" | "low" | undefined;
  /** Nodes record each step of the message, for `swarmmq trace`. */
  traced?: boolean | undefined;
  /** The job has a record with its result, which stays this long after its end. */
  keep?: Duration | undefined;
  /** Its name means "one waiting at a time". A send during the run stores one successor. */
  unique?: boolean | undefined;
  /** Failed attempts after which it is a dead letter, in place of those of its address. */
  attempts?: number | undefined;
  /** Pause after its first failed attempt. It doubles with each further one. */
  backoff?: Duration | undefined;
  /** Longest such pause. */
  maxBackoff?: Duration | undefined;
}

/** A message as a value, for a bulk, a batch, a callback or a schedule. `Queue.bind` makes one. */
export interface NewMessage extends SendOptions {
  address: string;
  body: Data;
}

/** At most one of the two is sent, when all jobs of the batch have ended. */
export interface Callbacks {
  onSuccess?: NewMessage | undefined;
  onFailure?: NewMessage | undefined;
}

export interface ScheduleOptions {
  /** A name of the IANA database. Default `UTC`. */
  zone?: string | undefined;
  /** How late a tick may come after an outage. Older ones are left out. Default 1 hour. */
  catchUp?: Duration | undefined;
  /** Leave a tick out while the one before it waits or runs. Default false. */
  skipOverlap?: boolean | undefined;
}

export interface SubscribeOptions {
  /** Each group gets all messages; its consumers share them. Default `default` or `temporary`. */
  group?: string | undefined;
  /** Where a new group starts. Default: the oldest message for the first one, else the end. */
  start?: Start | undefined;
  /** When a new group is removed: never (default), with its consumers, or after this idle time. */
  lifetime?: "permanent" | "temporary" | Duration | undefined;
  /** Lets a temporary group use up messages that wait for a first group. Default false. */
  discard?: boolean | undefined;
  /** Messages that the consumer can hold. Default 256. */
  creditMessages?: number | undefined;
  /** The same in bytes. Default 8 MiB. */
  creditBytes?: number | undefined;
  /** Messages fetched in advance. Default: by the pace of the program. */
  prefetch?: number | undefined;
  /** Time for joining, and for each settlement. Default 30 s. */
  deadline?: Duration | undefined;
  /** What happens to a message that cannot be decrypted. Default `dead_letter`. */
  undecryptable?: "dead_letter" | "retry" | undefined;
}

export interface WorkerOptions {
  /** Jobs that run at a time. Default 8 for a queue, and 1 for a consumer. */
  concurrency?: number | undefined;
  /** Time that running jobs have after the stop. Default 10 s. */
  grace?: Duration | undefined;
  /** A longer attempt is cancelled, and counts as failed. Default: none. */
  jobTimeout?: Duration | undefined;
  /** Stops the worker, as `close` does. */
  signal?: AbortSignal | undefined;
  /** Whether SIGTERM and SIGINT stop the worker. Default true. */
  stopOnSignals?: boolean | undefined;
}

export interface PullOptions {
  /** Ends the wait. Messages that were leased in that moment come again when their leases end. */
  signal?: AbortSignal | undefined;
  /** From 1, the default, to 1,024. */
  messagesMax?: number | undefined;
  /** How long to wait for the first message. Default 20 s. */
  timeout?: Duration | undefined;
  /** Nothing extends it. Default 30 s. */
  lease?: Duration | undefined;
}

/** The settings of an address. The cluster reports durations in milliseconds. */
export interface AddressOptions<D = Duration> {
  /** Failed attempts after which a message becomes a dead letter. Default 10. */
  attemptsMax?: number | undefined;
  /** Lease of a delivery, which a consumer extends by itself. Default 30 s. */
  lease?: D | undefined;
  /** Pause after the first failed attempt. It doubles with each further one. Default 1 s. */
  backoffFirst?: D | undefined;
  /** Longest such pause. Default 60 s. */
  backoffMax?: D | undefined;
  /** Delay of messages that name none. Default 0. */
  delay?: D | undefined;
  /** Time that messages stay at least, even if they are settled. Default 0. */
  minAge?: D | undefined;
  /** Time after which a ready message expires. Default 0: never. */
  maxAge?: D | undefined;
  /** Whether expired messages become dead letters. Default false: they are deleted. */
  deadLettersExpired?: boolean | undefined;
  /** Time for which a `dedupKey` outlasts its message. Default 24 hours. 0: until settled. */
  dedupWindow?: D | undefined;
  /** Time without messages and consumers after which the address is removed. Default 0: never. */
  expireAfter?: D | undefined;
  /** Largest backlog of one shard. Sending beyond it fails. */
  backlogBytesMax?: number | undefined;
  /** Limit for body and headers of a message. Default 1 MiB, at most 16 MiB. */
  messageBytesMax?: number | undefined;
  /** Number of shards, each a queue of its own. Default 1. It is fixed at creation. */
  shards?: number | undefined;
}

/** Limits for all consumers of a group together. Those that are left out stay as they are. */
export interface GroupLimits {
  /** Most jobs that start in any span of this length. A count of 0 removes the limit. */
  rate?: { count: number; per: Duration } | undefined;
  /** Most messages of one key that are leased at a time. 0: the default of the order. */
  perKey?: number | undefined;
}

export interface DeleteOptions {
  /** Only count the messages. */
  dryRun?: boolean | undefined;
}

/** The id of a job, or its address and its name. With an id, `address` saves a search. */
export type JobName =
  string | { id: string; address?: string | undefined } | { address: string; dedupKey: Data };

type Json =
  string | number | boolean | null | undefined | readonly Json[] | { [name: string]: Json };

/** What a value of the type `T` reads as after JSON: a `Date` is a string, and methods are gone. */
export type AsJson<T> = 0 extends 1 & T
  ? T
  : T extends Json
    ? T
    : T extends { toJSON(): infer Replacement }
      ? Replacement
      : T extends readonly unknown[]
        ? { [K in keyof T]: AsJson<T[K]> }
        : T extends object
          ? {
              [K in keyof T as T[K] extends (...args: never[]) => unknown ? never : K]: AsJson<
                T[K]
              >;
            }
          : T;
