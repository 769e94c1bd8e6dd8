/** A batch that a producer fills. */

import { call, collected, forget } from "./bridge.ts";
import { JobFailedError } from "./errors.ts";
import { copyOf, encodeNewMessage, prepare } from "./new-message.ts";
import type { NewMessage } from "./options.ts";
import type { Session } from "./session.ts";
import type { ObjectId } from "./verbs.ts";

/**
 * An open batch, from `Producer.batch`. Its jobs start at once.
 *
 * Only `close` lets it succeed. Disposed before that, it fails. So it does 30 s after its process
 * has died.
 */
export class Batch implements Disposable {
  /** For `Client.batchInfo`. */
  readonly id: string;
  readonly #session: Session;
  readonly #object: ObjectId;
  /** Ends when all sends so far have ended. */
  #sent: Promise<void> = Promise.resolve();
  #failure: { cause: unknown } | undefined;

  /** @internal */
  constructor(session: Session, object: ObjectId, id: string) {
    this.id = id;
    this.#session = session;
    this.#object = object;
    collected.register(this, { id: object });
  }

  /**
   * Sends a job, which cannot have a `dedupKey`. It waits only while the producer is full.
   *
   * If a job cannot be stored, this or a later call fails, and so does the batch.
   */
  send(message: NewMessage): Promise<void> {
    const sending = this.#send(message);
    const earlier = this.#sent;
    this.#sent = sending.then(
      () => earlier,
      (cause: unknown) => {
        this.#failure ??= { cause };
        return earlier;
      },
    );
    return sending;
  }

  async #send(given: NewMessage): Promise<void> {
    const message = copyOf(given);
    await prepare([message]);
    await this.#session.tracing.send(message.address, (context) =>
      call("sendInBatch", [this.#object, encodeNewMessage(message, context)]),
    );
  }

  /** Waits until all jobs are stored, and says that no more come. */
  async close(): Promise<void> {
    await this.#sent;
    if (this.#failure) {
      forget(this.#object);
      throw new JobFailedError("a job of the batch was not sent", "job_failed", this.#failure);
    }
    await call("closeBatch", [this.#object]);
  }

  [Symbol.dispose](): void {
    forget(this.#object);
  }
}
