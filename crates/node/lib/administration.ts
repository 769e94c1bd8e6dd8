/** The part of a client that looks at addresses, groups and schedules, and changes them. */

import { call, callFor } from "./bridge.ts";
import { dateOf, encodePlace, placeOf } from "./job-handle.ts";
import { headersOf, part } from "./message.ts";
import { copyOf, encodeNewMessage, optionsOf, prepare } from "./new-message.ts";
import type {
  AddressOptions,
  DeleteOptions,
  Duration,
  GroupLimits,
  JobName,
  NewMessage,
  Order,
  ScheduleOptions,
  Start,
} from "./options.ts";
import type {
  AddressInfo,
  AddressJobs,
  ClusterStatus,
  MessageStatus,
  Receipt,
  Redriven,
  ScheduleInfo,
} from "./results.ts";
import type { Session } from "./session.ts";
import type { Results, ScheduleFields, Verb } from "./verbs.ts";

function scheduleOf(fields: ScheduleFields): ScheduleInfo {
  const { last, next, missedAt } = fields;
  return { ...fields, last: dateOf(last), next: new Date(next), missedAt: dateOf(missedAt) };
}

/** The methods of a `Client` for addresses, groups and schedules. */
export class Administration {
  readonly #session: Session;

  /** @internal */
  constructor(session: Session) {
    this.#session = session;
  }

  #call<V extends Verb>(verb: V, ...args: unknown[]): Promise<Results[V]> {
    return call(verb, [this.#session.client, ...args]);
  }

  /**
   * Creates an address, by default with the order `total`. If it exists with this order, nothing
   * changes. With another order it fails with the code `order_conflict`.
   */
  async createAddress(
    address: string,
    options?: AddressOptions & { order?: Order | undefined },
  ): Promise<void> {
    const { order = null, ...settings } = optionsOf(options);
    await this.#call("createAddress", address, order, settings);
  }

  /**
   * Changes these settings of an address. The others stay. If that could delete stored messages,
   * it fails with the code `would_discard`, unless `discard` is set.
   */
  async updateAddress(
    address: string,
    options: AddressOptions & { discard?: boolean | undefined },
  ): Promise<void> {
    const { discard = false, ...settings } = optionsOf(options);
    await this.#call("updateAddress", address, discard, settings);
  }

  /**
   * Creates a group, so that it keeps messages before its first consumer starts. Without `start`
   * it succeeds too if the group exists.
   */
  async createGroup(
    address: string,
    group: string,
    options?: { start?: Start | undefined },
  ): Promise<void> {
    await this.#call("createGroup", address, group, optionsOf(options));
  }

  /** No further delivery begins, for `duration` or until `resumeGroup`. Running jobs go on. */
  async pauseGroup(
    address: string,
    group: string,
    options?: { duration?: Duration | undefined },
  ): Promise<void> {
    await this.#call("pauseGroup", address, group, optionsOf(options));
  }

  async resumeGroup(address: string, group: string): Promise<void> {
    await this.#call("resumeGroup", address, group);
  }

  /** Limits the rate of a group, or its messages of one key. */
  async limitGroup(address: string, group: string, limits: GroupLimits): Promise<void> {
    await this.#call("limitGroup", address, group, optionsOf(limits));
  }

  /** The names of all addresses. */
  addresses(): Promise<string[]> {
    return this.#call("addresses");
  }

  /** Settings, size and groups of an address. */
  addressInfo(address: string): Promise<AddressInfo> {
    return this.#call("addressInfo", address);
  }

  /** The state of the cluster and its problems. Takes at most 3 s. */
  status(): Promise<ClusterStatus> {
    return this.#call("status");
  }

  /**
   * Deletes a message and frees its name. It is too late if a consumer holds it, or all groups have
   * settled it. The messages of other principals need the rule `admin`.
   */
  async cancelMessage(message: JobName): Promise<MessageStatus> {
    return await this.#call("cancelMessage", encodePlace(placeOf(message)));
  }

  /** Like `cancelMessage`, but it also stops a job that runs. */
  async cancelJob(job: JobName): Promise<MessageStatus> {
    return await this.#call("cancelJob", encodePlace(placeOf(job)));
  }

  /** Ends the delay or the pause of a message. It needs the rule `admin`. */
  async runMessage(message: JobName): Promise<MessageStatus> {
    return await this.#call("runMessage", encodePlace(placeOf(message)));
  }

  /**
   * Deletes the messages of an address. Resolves to their number, or to `null` if it is done but
   * the cluster could not count all. It is never repeated, because that could delete newer ones.
   */
  async purgeAddress(address: string, options?: DeleteOptions): Promise<number | null> {
    return await this.#call("delete", address, "purgeAddress", optionsOf(options));
  }

  /** Like `purgeAddress`, and also removes the address, its groups and its dead letters. */
  async removeAddress(address: string, options?: DeleteOptions): Promise<number | null> {
    return await this.#call("delete", address, "removeAddress", optionsOf(options));
  }

  /** Removes a group. Counts its unsettled messages, like `purgeAddress`. */
  async removeGroup(
    address: string,
    group: string,
    options?: DeleteOptions,
  ): Promise<number | null> {
    return await this.#call("delete", address, { removeGroup: { group } }, optionsOf(options));
  }

  /**
   * Moves a group to `start`, and counts the messages that it gets from there on. Those that it
   * skips are deleted if no other group needs them.
   */
  async seekGroup(
    address: string,
    group: string,
    start: Start,
    options?: DeleteOptions,
  ): Promise<number | null> {
    return await this.#call("delete", address, { seekGroup: { group, start } }, optionsOf(options));
  }

  /**
   * Gives dead letters back to their groups: all, or those of `group` or with `reason`. After an
   * error some may have moved. Call it again for the others.
   */
  async redrive(
    address: string,
    options?: { group?: string | undefined; reason?: string | undefined },
  ): Promise<Redriven> {
    return await this.#call("redrive", address, optionsOf(options));
  }

  /** Gives new messages of `address` this `keep`, unless they have their own. 0 ends that. */
  async keepRecords(address: string, time: Duration): Promise<void> {
    await this.#call("keepRecords", address, time);
  }

  /** The addresses that keep records, with their times in milliseconds. */
  keptRecords(): Promise<Record<string, number>> {
    return this.#call("keptRecords");
  }

  /** Counts what is stored for the jobs of an address. It takes a request for each shard. */
  addressJobs(address: string): Promise<AddressJobs> {
    return this.#call("addressJobs", address);
  }

  /**
   * Creates a schedule that ticks while no client runs, or changes the one with this name.
   *
   * `expression` has five fields as in cron, or six with the seconds first.
   */
  async setSchedule(
    name: string,
    expression: string,
    message: NewMessage,
    options?: ScheduleOptions,
  ): Promise<ScheduleInfo> {
    const copy = copyOf(message);
    await prepare([copy]);
    const rules = optionsOf(options);
    return scheduleOf(
      await this.#call("setSchedule", name, expression, encodeNewMessage(copy), rules),
    );
  }

  /** The schedules that this principal has set or may observe, by address and name. */
  async schedules(address?: string): Promise<ScheduleInfo[]> {
    return (await this.#call("schedules", address ?? null)).map(scheduleOf);
  }

  /** What a schedule sends. Rejects with `NoSuchJobError` if there is none, as the next four do. */
  scheduleMessage(address: string, name: string): Promise<NewMessage> {
    return callFor("scheduleMessage", [this.#session.client, address, name], (fields, bytes) => ({
      ...Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== null)),
      address,
      body: part(bytes, fields.body),
      key: fields.key ? part(bytes, fields.key) : undefined,
      headers: headersOf(bytes, fields.headers),
    }));
  }

  /** Sends the message of a schedule now, also if it is paused. Its ticks stay as they are. */
  runSchedule(address: string, name: string): Promise<Receipt> {
    return this.#call("runSchedule", address, name);
  }

  /** Leaves out all ticks until `resumeSchedule`. */
  async pauseSchedule(address: string, name: string): Promise<void> {
    await this.#call("pauseSchedule", address, name);
  }

  /** Lets a paused schedule continue with its next tick from now on. */
  async resumeSchedule(address: string, name: string): Promise<void> {
    await this.#call("resumeSchedule", address, name);
  }

  /** Removes a schedule. Its stored ticks stay. */
  async removeSchedule(address: string, name: string): Promise<void> {
    await this.#call("removeSchedule", address, name);
  }
}
