/** The name of a unique job that has none of its own. */

import { hash } from "node:crypto";

/** Equal data gives an equal name, in any order of its properties, and also in Python. */
export function uniqueName(json: string): string {
  return hash("sha256", canonical(JSON.parse(json)));
}

/** As `json.dumps(value, sort_keys=True)` writes it. */
function canonical(value: unknown): string {
  if (Array.isArray(value)) return `[${value.map(canonical).join(", ")}]`;
  if (typeof value === "object" && value !== null) {
    const entries = Object.entries(value).toSorted(([a], [b]) => (a < b ? -1 : 1));
    return `{${entries.map(([name, it]) => `${canonical(name)}: ${canonical(it)}`).join(", ")}}`;
  }
  const escape = (unit: string): string => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return JSON.stringify(value).replaceAll(/[^ -~]/g, escape);
}
