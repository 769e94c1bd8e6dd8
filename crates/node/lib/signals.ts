/** Stops the workers of this process at SIGTERM and SIGINT. */

import { isMainThread } from "node:worker_threads";

const SIGNALS = ["SIGTERM", "SIGINT"] as const;
/** Time that the program has to end by itself after its workers have stopped. */
const LINGER_MS = 2000;

/** Each stops one worker, and waits for its end without failing. */
const stops = new Set<(isNow: boolean) => Promise<void>>();
let isDraining = false;

export function stopAtSignals(stop: (isNow: boolean) => Promise<void>): Disposable {
  // Other threads get no signals.
  if (stops.size === 0 && isMainThread) {
    isDraining = false;
    // First, so that it still sees the listeners that are called only once.
    for (const signal of SIGNALS) process.prependListener(signal, drain);
  }
  stops.add(stop);
  return {
    [Symbol.dispose]() {
      if (stops.delete(stop) && stops.size === 0) stopListening();
    },
  };
}

function stopListening(): void {
  for (const signal of SIGNALS) process.off(signal, drain);
}

/** A second signal ends the grace time, and a third one has its usual effect. */
function drain(signal: NodeJS.Signals): void {
  const isOnlyListener = process.listenerCount(signal) === 1;
  const isSecond = isDraining;
  isDraining = true;
  const stopped = Promise.all([...stops].map((stop) => stop(isSecond)));
  if (isSecond) stopListening();
  if (!isOnlyListener) return;
  // Without this package the signal would have ended the process, with a server that it may have.
  void stopped.then(() => setTimeout(() => process.kill(process.pid, signal), LINGER_MS).unref());
}
