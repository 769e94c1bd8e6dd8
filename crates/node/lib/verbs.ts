/** The calls of the native module with their results, as `src/verbs.rs` has them. */

import type {
  AddressInfo,
  AddressJobs,
  BatchInfo,
  ClusterStatus,
  ConnectionState,
  JobRecord,
  MessageStatus,
  Receipt,
  ReceiptStatus,
  Redriven,
  ScheduleInfo,
} from "./results.ts";

/** Stands for an object in Rust. */
export type ObjectId = number;
/** A part of the buffer that travels with a step. */
export type Range = readonly [start: number, end: number];
export type HeaderRanges = readonly (readonly [name: string, value: Range])[];

/** Times travel as milliseconds. */
type WithNumbers<T> = {
  [K in keyof T]: T[K] extends Date ? number : T[K] extends Date | null ? number | null : T[K];
};

export type MessageFields<Held = ObjectId | null> = [
  id: string,
  address: string,
  sender: string,
  body: Range,
  shard: number,
  offset: number,
  publishedAt: number,
  attempt: number,
  held: Held,
  rare?: RareFields,
];

/** What most messages lack. */
export interface RareFields {
  redelivered: boolean;
  key: Range | null;
  headers: HeaderRanges;
  dueAt: number | null;
  delay: number | null;
  ttl: number | null;
  batch: string | null;
  deadReason: string;
  isRequest: boolean;
  position: string | null;
  receipt: string | null;
}

export type HeldFields = MessageFields<ObjectId>;

export interface Page<Fields> {
  messages: Fields[];
  /** The errors of messages that cannot be decrypted. */
  skipped: string[];
}

export type WorkerEvent =
  | { kind: "start"; job: number; message: HeldFields }
  | { kind: "cancel"; job: number; cause: "lease_lost" | "job_timeout" | "stopped" }
  | { kind: "abandon"; job: number }
  | { kind: "warning"; text: string };

export type RecordFields = WithNumbers<
  Omit<JobRecord, "attempts" | "progress" | "result" | "message">
> & {
  attempts: [at: number, reason: string][];
  progress: Range | null;
  result: Range | null;
  message: MessageFields | null;
};
export type BatchFields = WithNumbers<BatchInfo>;
export type ScheduleFields = WithNumbers<ScheduleInfo>;

export interface TemplateFields {
  body: Range;
  key: Range | null;
  headers: HeaderRanges;
  priority: "high" | "normal" | "low";
  attempts: number | null;
  ttl: number | null;
  keep: number | null;
  backoff: number | null;
  maxBackoff: number | null;
}

export interface Results {
  forget: null;
  connect: ObjectId;
  heartbeat: string[];
  closeClient: null;
  connectionState: ConnectionState;
  keyringProblem: string | null;
  request: { id: string; headers: HeaderRanges; body: Range };
  peek: MessageFields[];
  follow: ObjectId;
  nextPage: Page<MessageFields>;
  nodeSpan: [traceId: string, spanId: string];

  openProducer: ObjectId;
  checkMessage: null;
  send: Receipt;
  reply: boolean;
  every: ObjectId;
  nextTick: string | null;
  flush: null;
  closeProducer: null;

  subscribe: [consumer: ObjectId, group: string];
  receive: Page<HeldFields>;
  settle: null;
  closeConsumer: null;
  openPuller: null;
  pull: Page<MessageFields>;
  useReceipt: ReceiptStatus;

  checkWorker: null;
  startWorker: ObjectId;
  events: WorkerEvent[] | null;
  finish: null;
  stopWorker: null;
  followUp: null;
  addToBatch: null;
  followUpBatch: string;
  setResult: null;
  progress: null;
  storedStep: Range | null;
  storeStep: Range;
  redrives: number;

  openBatch: [batch: ObjectId, id: string];
  sendInBatch: null;
  closeBatch: null;
  batchInfo: BatchFields;
  waitForBatch: BatchFields;

  record: RecordFields | null;
  result: Range | null;
  cancelJob: MessageStatus;
  cancelMessage: MessageStatus;
  runMessage: MessageStatus;
  keepRecords: null;
  keptRecords: Record<string, number>;
  addressJobs: AddressJobs;

  setSchedule: ScheduleFields;
  schedules: ScheduleFields[];
  scheduleMessage: TemplateFields;
  runSchedule: Receipt;
  pauseSchedule: null;
  resumeSchedule: null;
  removeSchedule: null;

  createAddress: null;
  ensureAddress: null;
  updateAddress: null;
  createGroup: null;
  pauseGroup: null;
  resumeGroup: null;
  limitGroup: null;
  addresses: string[];
  addressInfo: AddressInfo;
  status: ClusterStatus;
  delete: number | null;
  redrive: Redriven;
}

export type Verb = keyof Results;
