/** JSON that loses nothing. No error quotes a value, because reasons are stored unencrypted. */

import { InvalidError } from "./errors.ts";

const decoder = new TextDecoder("utf-8", { fatal: true });
const LONG_NUMBER = /\d{16}/;
const INTEGER = /^-?\d+$/;

type Path = (string | number)[];

/** A part of a value that JSON would change or leave out. */
export class Unencodable extends InvalidError {
  /** What it is, such as `NaN`. */
  readonly kind: string;
  readonly path: Path = [];

  constructor(kind: string, options?: ErrorOptions) {
    super(`JSON cannot hold ${kind}`, "invalid_argument", options);
    this.kind = kind;
  }
}

/** Like `JSON.stringify`, but it throws where that would write something else in silence. */
export function stringify(value: unknown): string {
  let text: string;
  try {
    text = JSON.stringify(value);
  } catch (cause) {
    const isCycle = cause instanceof TypeError && cause.message.includes("circular");
    if (isCycle) throw new Unencodable("a cycle", { cause });
    // The check names a BigInt with its place.
    if (cause instanceof TypeError && cause.message.includes("BigInt")) check(value);
    const isTooLarge = cause instanceof RangeError;
    throw new Unencodable(isTooLarge ? "so large or deep a value" : "what throws", { cause });
  }
  try {
    check(value);
  } catch (cause) {
    throw cause instanceof Unencodable ? cause : new Unencodable("so deep a value", { cause });
  }
  return text;
}

/** For the values of a program. `what` begins the message of the error. */
export function encode(value: unknown, what: string): string {
  try {
    return stringify(value);
  } catch (cause) {
    if (!(cause instanceof Unencodable)) throw cause;
    const place = cause.path.length > 0 ? ` at ${cause.path.join(".")}` : "";
    const message = `${what} has ${cause.kind}${place}, which JSON cannot hold`;
    throw new InvalidError(message, "invalid_argument", { cause });
  }
}

function check(value: unknown): void {
  switch (typeof value) {
    case "string":
    case "boolean":
      return;
    case "number":
      if (!Number.isFinite(value)) throw new Unencodable(String(value));
      return;
    case "object":
      if (value !== null) checkObject(value);
      return;
    case "bigint":
      if (!("toJSON" in BigInt.prototype)) throw new Unencodable("a BigInt");
      return;
    case "undefined":
      throw new Unencodable("undefined");
    case "function":
    case "symbol":
      throw new Unencodable(`a ${typeof value}`);
  }
}

function checkObject(value: object): void {
  if (Array.isArray(value)) {
    for (let index = 0; index < value.length; index++) checkPart(value[index], index);
    return;
  }
  if (ArrayBuffer.isView(value)) throw new Unencodable("bytes");
  if ("toJSON" in value && typeof value.toJSON === "function") {
    const replacement: unknown = value.toJSON();
    if (replacement === null && value instanceof Date) throw new Unencodable("an invalid Date");
    if (replacement !== value) return check(replacement);
  }
  if (Object.getPrototypeOf(value) !== Object.prototype) {
    // Such as a Map, an Error or a Promise, whose content is in no property.
    const tag = Object.prototype.toString.call(value).slice("[object ".length, -1);
    if (tag !== "Object") throw new Unencodable(`an object of the class ${tag}`);
    if (Object.keys(value).length === 0 && hasGetters(value)) {
      throw new Unencodable("an object with only getters");
    }
  }
  for (const [name, part] of Object.entries(value)) {
    // It reads the same when it is left out.
    if (part !== undefined) checkPart(part, name);
  }
}

function hasGetters(instance: object): boolean {
  const prototype = Reflect.getPrototypeOf(instance) ?? {};
  const properties = Object.entries(Object.getOwnPropertyDescriptors(prototype));
  return properties.some(([name, property]) => "get" in property && name !== "__proto__");
}

function checkPart(part: unknown, place: string | number): void {
  try {
    check(part);
  } catch (error) {
    if (error instanceof Unencodable) error.path.unshift(place);
    throw error;
  }
}

/** Throws an {@link InvalidError} whose message begins with `what`. */
export function decode(bytes: Uint8Array, what: string): unknown {
  try {
    const text = decoder.decode(bytes);
    return JSON.parse(text, LONG_NUMBER.test(text) ? refuseRounding : undefined);
  } catch (cause) {
    const why = cause instanceof InvalidError ? cause.message : "is not JSON in UTF-8";
    throw new InvalidError(`${what} ${why}`, "invalid_argument", { cause });
  }
}

/** Other languages write integers that no number of JavaScript can hold. */
function refuseRounding(_name: string, value: unknown, context?: { source?: string }): unknown {
  const source = context?.source;
  const isInteger = typeof value === "number" && source !== undefined && INTEGER.test(source);
  if (isInteger && String(value) !== source && BigInt(value) !== BigInt(source)) {
    throw new InvalidError("has an integer that is too large for JavaScript; send it as text");
  }
  return value;
}
