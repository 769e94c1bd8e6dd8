/** What becomes of a job whose handler has thrown. */

import { wellFormed } from "./attempt.ts";
import { DeadLetter, InvalidError, Retry, SwarmMqError } from "./errors.ts";
import { warn } from "./log.ts";
import type { Message } from "./message.ts";

/** Logs the failure, and returns it as the native module takes it. It never throws. */
export function verdictOf(message: Message, error: unknown): object {
  const failed = `job ${message.id} of ${message.address} failed in attempt ${message.attempt}`;
  try {
    return read(failed, error);
  } catch (cause) {
    warn(`${failed}, with an error that cannot be read`, cause);
    return { retry: { reason: "the handler threw an error that cannot be read" } };
  }
}

function read(failed: string, error: unknown): object {
  if (!Error.isError(error)) {
    warn(failed, error);
    return { retry: { reason: `the handler threw a value of the type ${typeof error}` } };
  }
  if (error instanceof Retry || error instanceof DeadLetter) {
    const reason = wellFormed(String(error.message));
    const cause = error.cause;
    // An error of this package has the reason, and the details that must stay in this process.
    const details = Error.isError(cause) ? `${reason}: ${cause.message}` : reason;
    warn(`${failed}: ${cause instanceof InvalidError ? cause.message : details}`);
    return error instanceof Retry
      ? { retry: { reason, delay: error.delay } }
      : { deadLetter: { reason } };
  }
  warn(failed, error);
  // Reasons are not encrypted, and the text of an error may quote the body.
  const code = error instanceof SwarmMqError ? ` (${error.code})` : "";
  return { retry: { reason: wellFormed(`the handler threw ${error.constructor.name}${code}`) } };
}
