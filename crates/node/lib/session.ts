/** What all handles of one client share. */

import { call, collected, setOpen } from "./bridge.ts";
import type { Tracing } from "./tracing.ts";
import type { ObjectId } from "./verbs.ts";

/** The client is closed when this is collected, which none of its handles lets happen. */
export class Session {
  readonly client: ObjectId;
  readonly tracing: Tracing;
  /** Each stops one worker, and waits for its end without failing. */
  readonly workers = new Set<() => Promise<void>>();
  #closing: Promise<void> | undefined;

  constructor(client: ObjectId, tracing: Tracing) {
    this.client = client;
    this.tracing = tracing;
    setOpen(client, true);
    collected.register(this, { id: client });
  }

  close(): Promise<void> {
    return (this.#closing ??= this.#close());
  }

  async #close(): Promise<void> {
    await Promise.all(this.workers.values().map((stop) => stop()));
    setOpen(this.client, false);
    await call("closeClient", [this.client]);
  }
}
