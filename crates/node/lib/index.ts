/** The client of SwarmMQ for Node.js. It encrypts messages in this process. */

/// <reference types="node" preserve="true" />
/// <reference lib="esnext.disposable" preserve="true" />

export { Attempt, Received } from "./attempt.ts";
export { Batch } from "./batch.ts";
export { PartlySentError } from "./bulk.ts";
export { Client, connect } from "./client.ts";
export { Consumer } from "./consumer.ts";
export * from "./errors.ts";
export { JobHandle, type RecordOptions } from "./job-handle.ts";
export { Job } from "./job.ts";
export { type Logger, setLogger } from "./log.ts";
export { Leased, Message } from "./message.ts";
export type * from "./options.ts";
export { Producer } from "./producer.ts";
export { Puller } from "./puller.ts";
export { type JobHandler, type NewJob, Queue, type QueueOptions } from "./queue.ts";
export type * from "./results.ts";
export { type Schema, SchemaError } from "./schema.ts";
export { SentJob } from "./sent-job.ts";
export { type Handler, Worker } from "./worker.ts";
