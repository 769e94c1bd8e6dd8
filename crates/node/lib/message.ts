/** A decrypted message, however it was received. */

import { inspect } from "node:util";

import { decode } from "./json.ts";
import { warn } from "./log.ts";
import type { HeaderRanges, MessageFields, Page, Range, RareFields } from "./verbs.ts";

/** @internal */
export function part(bytes: Buffer, [start, end]: Range): Buffer {
  return bytes.subarray(start, end);
}

/** @internal The first value of each header. */
export function headersOf(bytes: Buffer, all: HeaderRanges): Map<string, Buffer> {
  const headers = new Map<string, Buffer>();
  for (const [name, value] of all) headers.getOrInsert(name, part(bytes, value));
  return headers;
}

/** @internal Logs the messages that cannot be decrypted, and returns the others. */
export function messagesOf<F, M>(page: Page<F>, make: (fields: F) => M): M[] {
  // Later, because a logger could call into the step that is being decoded.
  for (const error of page.skipped) queueMicrotask(() => warn(`message skipped: ${error}`));
  return page.messages.map(make);
}

/** A message, decrypted. Printing it shows sizes instead of contents. */
export class Message {
  /** The same in every delivery. Store it to make processing idempotent. */
  readonly id: string;
  /** Address that the message comes from; `ADDRESS.dlq` for a dead letter. */
  readonly address: string;
  /** 1, plus one for each failed attempt. 0 for a message from `peek` or `follow`. */
  readonly attempt: number;
  /** The principal that has sealed it. */
  readonly sender: string;
  readonly shard: number;
  /** Its offset in that shard. A later message has a higher one. */
  readonly offset: number;
  readonly #body: Range;
  readonly #publishedAt: number;
  readonly #rare: RareFields | undefined;
  readonly #bytes: Buffer;

  /** @internal */
  constructor(fields: MessageFields, bytes: Buffer) {
    const [id, address, sender, body, shard, offset, publishedAt, attempt, , rare] = fields;
    this.id = id;
    this.address = address;
    this.attempt = attempt;
    this.sender = sender;
    this.shard = shard;
    this.offset = offset;
    this.#body = body;
    this.#publishedAt = publishedAt;
    this.#rare = rare;
    this.#bytes = bytes;
  }

  /** Messages that have arrived together share their memory: copy a body that is kept for long. */
  get body(): Buffer {
    return part(this.#bytes, this.#body);
  }

  /** The body as UTF-8. */
  text(): string {
    return this.#bytes.toString("utf8", ...this.#body);
  }

  /** The body as JSON. Throws an `InvalidError` if it is none. */
  json(): unknown {
    return decode(this.body, "the body");
  }

  get key(): Buffer | undefined {
    return this.#rare?.key ? part(this.#bytes, this.#rare.key) : undefined;
  }

  /** The first value of each header. */
  get headers(): ReadonlyMap<string, Buffer> {
    return headersOf(this.#bytes, this.#rare?.headers ?? []);
  }

  /** Where it is stored. A `start` takes this text, or `"after:" + position`. */
  get position(): string {
    return this.#rare?.position ?? `${this.address}/${this.shard}/${this.offset}`;
  }

  /** The message was delivered to the group before, so it may have been processed. */
  get redelivered(): boolean {
    return this.#rare?.redelivered ?? false;
  }

  /** When the message was encrypted, by the producer's clock. */
  get publishedAt(): Date {
    return new Date(this.#publishedAt);
  }

  /** The time for which its sender has scheduled it. */
  get dueAt(): Date | undefined {
    const time = this.#rare?.dueAt ?? undefined;
    return time === undefined ? undefined : new Date(time);
  }

  /** The delay that its sender has given it, in milliseconds. */
  get delay(): number | undefined {
    return this.#rare?.delay ?? undefined;
  }

  /** The time to live that its sender has given it, in milliseconds. */
  get ttl(): number | undefined {
    return this.#rare?.ttl ?? undefined;
  }

  /** Id of the batch that it is a job of. */
  get batch(): string | undefined {
    return this.#rare?.batch ?? undefined;
  }

  /** Why the message is a dead letter. */
  get deadReason(): string | undefined {
    return this.#rare?.deadReason || undefined;
  }

  /** Whether its sender waits for `Producer.reply`. Only consumers can reply. */
  get isRequest(): boolean {
    return this.#rare?.isRequest ?? false;
  }

  /** @internal */
  [inspect.custom](): string {
    return `<Message ${this.id} of ${this.address}, ${this.body.length} bytes>`;
  }
}

/** A message from `Puller.receive`. Dropping it changes nothing: its lease runs out. */
export class Leased extends Message {
  /** Settles the message from any process: see `Client.ack`. */
  readonly receipt: string;

  /** @internal */
  constructor(fields: MessageFields, bytes: Buffer) {
    super(fields, bytes);
    const rare = fields.at(-1) as RareFields & { receipt: string };
    this.receipt = rare.receipt;
  }
}
