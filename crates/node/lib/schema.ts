/** Checks values by any library that implements Standard Schema (https://standardschema.dev). */

import { randomUUID } from "node:crypto";

import { InvalidError } from "./errors.ts";

interface Issue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

type Verdict<Output> =
  { readonly value: Output; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

/** A schema of Zod, Valibot, ArkType or another library that implements Standard Schema. */
export interface Schema<Input = unknown, Output = Input> {
  readonly "~standard": {
    readonly validate: (value: unknown) => Verdict<Output> | Promise<Verdict<Output>>;
    readonly types?: { readonly input: Input; readonly output: Output } | undefined;
  };
}

/** Data or a result does not fit its schema. Its message and its issues can quote the value. */
export class SchemaError extends InvalidError {
  override name = "SchemaError";
  /** As the schema has reported them. */
  readonly issues: readonly Issue[];
  /** @internal Says where, and has no part of the value. The cluster may store it. */
  readonly reason: string;

  /** @internal */
  constructor(message: string, issues: readonly Issue[], reason: string) {
    super(message, "invalid_data");
    this.issues = issues;
    this.reason = reason;
  }
}

/** @internal */
export function checkSchema(schema: unknown, option: string): void {
  const standard = (schema as Partial<Schema> | null | undefined)?.["~standard"];
  if (schema !== undefined && typeof standard?.validate !== "function") {
    throw new InvalidError(`${option} is a schema that implements Standard Schema`);
  }
}

/** @internal Resolves to the output of the schema. `what` begins the message of a mismatch. */
export async function validate<T>(
  schema: Schema<unknown, T>,
  value: unknown,
  what: string,
): Promise<T> {
  const verdict = await schema["~standard"].validate(value);
  if (!verdict.issues) return verdict.value;
  const details = verdict.issues.map((it) => `${pathOf(it).join(".") || what}: ${it.message}`);
  const path = await maskedPath(schema, value, verdict.issues[0]);
  const problem = `${what} does not fit its schema`;
  const reason = path.length > 0 ? `${problem} at ${path.join(".")}` : problem;
  const first = details.slice(0, 5).join("; ");
  const message = `${what}, read from JSON, does not fit its schema: ${first}`;
  throw new SchemaError(message, verdict.issues, reason);
}

function pathOf(issue: Issue | undefined): string[] {
  return Array.from(issue?.path ?? [], (it) => String(typeof it === "object" ? it.key : it));
}

/**
 * The path of an issue, with `*` for each name that is data, as the keys of a record are.
 *
 * A name is the schema's own if the issue does not move when the property gets another name.
 */
async function maskedPath(
  schema: Schema,
  value: unknown,
  issue: Issue | undefined,
): Promise<string[]> {
  const path = pathOf(issue);
  const masked = [];
  for (const [depth, name] of path.entries()) {
    const copy = structuredClone(value);
    const parent = path.slice(0, depth).reduce(child, copy);
    if (!isRecord(parent) || !Object.hasOwn(parent, name)) {
      // Below any other value, the schema has made the properties out of data.
      masked.push(isRecord(parent) || Array.isArray(parent) ? name : "*");
      continue;
    }
    const other = randomUUID();
    parent[other] = parent[name];
    Reflect.deleteProperty(parent, name);
    const { issues = [] } = await schema["~standard"].validate(copy);
    masked.push(issues.some((it) => pathOf(it)[depth] === other) ? "*" : name);
  }
  return masked;
}

function child(parent: unknown, name: string): unknown {
  return typeof parent === "object" && parent !== null ? Reflect.get(parent, name) : undefined;
}

function isRecord(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}
