/** Leases messages for a fixed time. */

import { callFor } from "./bridge.ts";
import { Leased, messagesOf } from "./message.ts";
import { optionsOf } from "./new-message.ts";
import type { PullOptions } from "./options.ts";
import type { Session } from "./session.ts";

/** Leases messages for a fixed time, from `Client.puller`. It needs no closing. */
export class Puller {
  readonly address: string;
  readonly group: string;
  readonly #session: Session;

  /** @internal */
  constructor(session: Session, address: string, group: string) {
    this.address = address;
    this.group = group;
    this.#session = session;
  }

  /**
   * Leases messages, and resolves to none if `timeout` passes without one.
   *
   * A lease that runs out is a failed attempt. Messages that cannot be decrypted are logged and
   * left out.
   */
  async receive(options?: PullOptions): Promise<Leased[]> {
    const {
      messagesMax = 1,
      timeout = "20s",
      lease = "30s",
      signal,
      ...others
    } = optionsOf(options);
    const all = { ...others, messagesMax, timeout, lease };
    return await callFor(
      "pull",
      [this.#session.client, this.address, this.group, all],
      (page, bytes) => messagesOf(page, (fields) => new Leased(fields, bytes)),
      signal,
    );
  }
}
