import { Injectable, type OnApplicationBootstrap } from "@nestjs/common";
import { Client, type Job, type Queue } from "swarmmq";
import * as z from "zod";

export const Mail = z.object({ to: z.email() });
export type Mail = z.infer<typeof Mail>;

@Injectable()
export class MailsService implements OnApplicationBootstrap {
  readonly queue: Queue<Mail, { sent: boolean }>;

  constructor(client: Client) {
    this.queue = client.queue("mails", { schema: Mail, attempts: 5 });
  }

  /** In production the worker can be an application of its own. */
  async onApplicationBootstrap(): Promise<void> {
    await this.queue.run({ concurrency: 16 }, (job) => this.deliver(job)).ready;
  }

  private deliver(job: Job<Mail>): { sent: boolean } {
    console.log(`a mail to ${job.data.to}`);
    return { sent: true };
  }
}
