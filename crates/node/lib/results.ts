/** Results that only hold data. Durations are in milliseconds. */

import type { Message } from "./message.ts";
import type { AddressOptions, Order } from "./options.ts";

/** Committed; the message had left its group; the lease had ended, and nothing changed. */
export type ReceiptStatus = "done" | "gone" | "stale";
/** Committed; its state does not allow that, and nothing changed; it is not stored. */
export type MessageStatus = "done" | "too_late" | "gone";
/** `degraded`: the connected node lacks a majority. */
export type ConnectionState = "connected" | "degraded" | "disconnected" | "rejected" | "closed";
/** `gone`: the job has ended, and its record has expired or was never kept. */
export type JobState =
  | "delayed"
  | "waiting"
  | "running"
  | "retrying"
  | "succeeded"
  | "dead"
  | "cancelled"
  | "expired"
  | "gone";

/** Confirms that a message is synced on a majority. */
export interface Receipt {
  /** The same in every delivery. If `deduplicated`: that of the other message. */
  readonly id: string;
  readonly shard: number;
  /** Position of the message in its shard. `null` for a copy of an old message. */
  readonly offset: number | null;
  /** The message was already stored: by a repetition, or with the same `dedupKey`. */
  readonly duplicate: boolean;
  /** Another message has its `dedupKey`, so this one was not stored. */
  readonly deduplicated: boolean;
}

/** The reply to a request, decrypted. */
export interface Reply {
  readonly id: string;
  readonly headers: ReadonlyMap<string, Buffer>;
  readonly body: Buffer;
}

/** What the cluster knows about a job, for one group. */
export interface JobRecord<Result = Buffer, Progress = Buffer> {
  readonly id: string;
  readonly address: string;
  /** `null`: the address has no group. */
  readonly group: string | null;
  readonly state: JobState;
  readonly hasEnded: boolean;
  /** Failed attempts since its latest redrive. */
  readonly failures: number;
  /** The latest failed attempts, the oldest first. Only a job with `keep` lists them. */
  readonly attempts: readonly { readonly at: Date; readonly reason: string }[];
  readonly redrives: number;
  readonly steps: number;
  readonly batch: string | null;
  /** When its delay or its pause ends. */
  readonly dueAt: Date | null;
  readonly endedAt: Date | null;
  readonly keptUntil: Date | null;
  readonly progress: Progress | undefined;
  /** Only a job that has succeeded has one. */
  readonly result: Result | undefined;
  /** The job's own message, with `withMessage` and while that is stored. */
  readonly message: Message | undefined;
  /** Changes with the state and the progress. */
  readonly version: string;
}

/** The counts of a batch. They follow its jobs by some milliseconds. */
export interface BatchInfo {
  readonly id: string;
  readonly state: "open" | "running" | "succeeded" | "failed";
  readonly hasEnded: boolean;
  /** Its jobs so far. `null`: its creator has not closed it. */
  readonly total: number | null;
  readonly succeeded: number;
  readonly failed: number;
  readonly openedAt: Date;
  readonly endedAt: Date | null;
}

/** A schedule without its message. */
export interface ScheduleInfo {
  readonly address: string;
  /** `null`: a process holds it, and this client cannot open its messages. */
  readonly name: string | null;
  readonly expression: string;
  readonly zone: string;
  readonly catchUp: number;
  readonly skipOverlap: boolean;
  readonly state: "active" | "held" | "paused" | "revoked";
  /** The principal that its ticks come from. `null`: root. */
  readonly sender: string | null;
  readonly last: Date | null;
  readonly next: Date;
  /** Ticks that were left out because the one before had not ended. */
  readonly skipped: number;
  /** The latest time at which it gave up ticks that were too late. */
  readonly missedAt: Date | null;
}

/** What the cluster stores for the jobs of an address, beside their messages. */
export interface AddressJobs {
  /** Time for which the records of new messages stay, unless they have one of their own. */
  readonly keep: number;
  readonly records: number;
  /** Jobs that have steps, progress or listed attempts, and have not ended or are dead. */
  readonly begun: number;
  readonly inBatches: number;
  readonly successors: number;
  /** Follow-ups on their way to the address, and callbacks that wait for their batches. */
  readonly incoming: number;
  readonly schedules: number;
}

export interface QueueCounts {
  /** Jobs that are ready, or pause before a retry. */
  readonly waiting: number;
  /** Jobs that workers hold. Those of short jobs hold a few more than they run. */
  readonly running: number;
  readonly delayed: number;
  /** The dead letters of the address, of all its groups. */
  readonly dead: number;
  readonly isPaused: boolean;
}

export interface GroupInfo {
  /** Messages that the group has not settled, including leased ones. */
  readonly lagMessages: number;
  /** Age of the oldest of them. */
  readonly lag: number;
  readonly leased: number;
  /** All that it has ever given up. `ADDRESS.dlq` has those that are still there. */
  readonly deadLettered: number;
  readonly isPaused: boolean;
  readonly consumers: number;
}

export interface AddressInfo {
  readonly order: Order;
  readonly options: AddressOptions<number>;
  readonly messages: number;
  /** Those of the messages that are not due yet. */
  readonly delayed: number;
  readonly bytes: number;
  readonly groups: Readonly<Record<string, GroupInfo>>;
}

/** A problem of the cluster. Its sentences are for people. */
export interface Problem {
  /** Its cause, for programs: a name such as `node_unreachable`. */
  readonly kind: string;
  readonly what: string;
  readonly meaning: string;
  readonly action: string;
}

/** The cluster as the connected node sees it. */
export interface ClusterStatus {
  readonly state: "healthy" | "degraded" | "critical";
  readonly problems: readonly Problem[];
}

export interface Redriven {
  readonly moved: number;
  /** Dead letters that match, but a consumer holds them or their group was removed. */
  readonly stayed: number;
}
