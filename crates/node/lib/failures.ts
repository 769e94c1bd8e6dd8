/** Turns the failures of the native module into errors. */

import {
  ClosedError,
  ConfigurationError,
  FailedError,
  InvalidError,
  JobFailedError,
  LeaseLostError,
  NoSuchJobError,
  RecordGoneError,
  type SwarmMqError,
  UndecryptableError,
  UnknownOutcomeError,
  UnreachableError,
} from "./errors.ts";

export interface Failure {
  code: string;
  message: string;
  isUnknown: boolean;
}

const CLASSES: Record<string, new (message: string, code: string) => FailedError> = {
  cannot_open: UndecryptableError,
  closed: ClosedError,
  configuration: ConfigurationError,
  invalid_argument: InvalidError,
  invalid_name: InvalidError,
  invalid_schedule: InvalidError,
  job_failed: JobFailedError,
  keyring: ConfigurationError,
  lease_lost: LeaseLostError,
  no_such_job: NoSuchJobError,
  no_trust: ConfigurationError,
  record_gone: RecordGoneError,
  too_large: InvalidError,
  unreachable: UnreachableError,
  untrusted: ConfigurationError,
};

export function errorOf({ code, message, isUnknown }: Failure): SwarmMqError {
  return new (isUnknown ? UnknownOutcomeError : (CLASSES[code] ?? FailedError))(message, code);
}
