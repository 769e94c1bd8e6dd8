/** Where warnings go: failed jobs, skipped messages, and outages that last. */

import { inspect } from "node:util";

import { InvalidError } from "./errors.ts";

/** The console, and the loggers of pino, Fastify and NestJS have this shape. */
export interface Logger {
  warn(text: string): void;
}

let logger: Logger = console;

/** Sends the warnings of this thread to `target`. The default is the console. */
export function setLogger(target: Logger): void {
  if (typeof (target as Partial<Logger> | undefined)?.warn !== "function") {
    throw new InvalidError("a logger is an object with a method `warn`");
  }
  logger = target;
}

/** Never throws: a broken logger must not leave a job without its settlement. */
export function warn(text: string, ...causes: unknown[]): void {
  try {
    logger.warn(["swarmmq", text, ...causes.map((cause) => inspect(cause))].join(": "));
  } catch {
    process.emitWarning(`swarmmq: ${text}; the logger has failed to write that`);
  }
}
