/** Keeps a job from succeeding without a follow-up whose promise its handler has ignored. */

/** A promise that knows whether anybody has asked for its outcome. */
class Watched<T> extends Promise<T> {
  static override get [Symbol.species](): PromiseConstructor {
    return Promise;
  }

  isObserved = false;

  // oxlint-disable-next-line unicorn/no-thenable -- It is a promise.
  override then<A = T, B = never>(
    onValue?: ((value: T) => A | PromiseLike<A>) | null,
    onError?: ((reason: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.isObserved = true;
    return super.then(onValue, onError);
  }
}

/** What a handler has begun to hand in or to store. */
export class HandIns {
  readonly #all = new Set<Watched<unknown>>();

  add<T>(work: Promise<T>): Promise<T> {
    const watched = new Watched<T>((resolve, reject) => {
      work.then(resolve, reject);
    });
    this.#all.add(watched);
    // A failure stays for `finish`, in place of an unhandled rejection.
    void Promise.prototype.then.call(
      watched,
      () => this.#all.delete(watched),
      () => undefined,
    );
    return watched;
  }

  /**
   * Waits for all, and throws the first failure that the handler has not asked for.
   * @param onEnd Is called after the last one, before another could be added.
   */
  async finish(onEnd: () => void): Promise<void> {
    for (const watched of this.#all) {
      await Promise.prototype.then.call(watched, undefined, (error: unknown) => {
        if (!watched.isObserved) throw error;
      });
    }
    onEnd();
  }
}
