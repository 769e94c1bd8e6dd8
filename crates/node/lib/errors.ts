/** The errors of this package, and those that a handler throws to say what becomes of its job. */

import type { Duration } from "./options.ts";

/** Base of all errors. Each is either a {@link FailedError} or an {@link UnknownOutcomeError}. */
export abstract class SwarmMqError extends Error {
  /** The reason for programs, such as `no_such_address`. */
  readonly code: string;
  /** Whether the call certainly changed nothing, or may have taken effect. */
  abstract readonly outcome: "failed" | "unknown";

  constructor(message: string, code: string, options?: ErrorOptions) {
    super(message, options);
    this.code = code;
  }
}

/**
 * The request was sent and got no response, so it may have taken effect. Sending a message again
 * creates a second message, unless both have the same `dedupKey`.
 */
export class UnknownOutcomeError extends SwarmMqError {
  override name = "UnknownOutcomeError";
  readonly outcome = "unknown";
}

/** The call changed nothing, and never will. Trying again cannot double anything. */
export class FailedError extends SwarmMqError {
  override name = "FailedError";
  readonly outcome = "failed";
}

/** The URL, a variable, the keyring or the platform is unusable. Trying again does not help. */
export class ConfigurationError extends FailedError {
  override name = "ConfigurationError";
}

/** No server responded within `connectTimeout`. */
export class UnreachableError extends FailedError {
  override name = "UnreachableError";
}

/** A name, a size, a value or another argument is invalid. Nothing was sent. */
export class InvalidError extends FailedError {
  override name = "InvalidError";

  constructor(message: string, code = "invalid_argument", options?: ErrorOptions) {
    super(message, code, options);
  }
}

/** The attempt is over, so nothing was stored. Another consumer has or had the message. */
export class LeaseLostError extends FailedError {
  override name = "LeaseLostError";
}

/** The job is dead, cancelled or expired, so it has no result. Or a batch has failed. */
export class JobFailedError extends FailedError {
  override name = "JobFailedError";
}

/** The job has ended, and its record has expired or was never kept. */
export class RecordGoneError extends FailedError {
  override name = "RecordGoneError";
}

/** The cluster knows no such job, batch or schedule. */
export class NoSuchJobError extends FailedError {
  override name = "NoSuchJobError";
}

/** A message or a result cannot be decrypted. */
export class UndecryptableError extends FailedError {
  override name = "UndecryptableError";
}

/** This program has closed the client, the producer, the consumer or the batch. */
export class ClosedError extends FailedError {
  override name = "ClosedError";
}

/** The reason of a handler's signal. Its code is `lease_lost`, `job_timeout` or `stopped`. */
export class JobCancelledError extends FailedError {
  override name = "JobCancelledError";
}

/**
 * Throw it in a handler for a failed attempt. The job comes again after `delay`, by default after
 * its back-off. The cluster keeps 256 bytes of `reason` unencrypted.
 */
export class Retry extends Error {
  override name = "Retry";
  readonly delay: Duration | undefined;

  constructor(reason: string, options?: ErrorOptions & { delay?: Duration | undefined }) {
    super(reason, options);
    this.delay = options?.delay;
  }
}

/**
 * Throw it in a handler to move the job to `ADDRESS.dlq` now. The cluster keeps 256 bytes of
 * `reason` unencrypted.
 */
export class DeadLetter extends Error {
  override name = "DeadLetter";
}
