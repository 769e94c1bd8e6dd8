/** Loads the native module. `src/wire.rs` describes what crosses into it. */

import addon from "./addon.cjs";
import { ConfigurationError } from "./errors.ts";
import { platform } from "./platform.ts";

export interface NativeBridge {
  step(lines: string, bytes: Uint8Array): { json: string; bytes?: Buffer };
}

interface Addon {
  Bridge: new (wake: () => void) => NativeBridge;
}

/** `wake` is called when a step is due. */
export function openBridge(wake: () => void): NativeBridge {
  const name = platform();
  const attempt = (addon as { load(name: string): { addon?: Addon; error?: unknown } }).load(name);
  if (attempt.addon) return new attempt.addon.Bridge(wake);
  const cause = attempt.error;
  const why = Error.isError(cause) ? cause.message.split("\n", 1).join() : String(cause);
  const message = `this package has no native module that runs on ${name}: ${why}`;
  throw new ConfigurationError(message, "unsupported_platform", { cause });
}
