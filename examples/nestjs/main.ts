/** A web server that sends mails in the background: `npx tsc && node dist/main.js`. */

import "reflect-metadata";

import { Module, type OnApplicationShutdown } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { Client, connect } from "swarmmq";

import { MailsController } from "./mails.controller.js";
import { MailsService } from "./mails.service.js";

@Module({
  controllers: [MailsController],
  providers: [{ provide: Client, useFactory: () => connect() }, MailsService],
})
class AppModule implements OnApplicationShutdown {
  constructor(private readonly client: Client) {}

  /** It runs after the last request, and waits for the jobs that run. */
  onApplicationShutdown(): Promise<void> {
    return this.client.close();
  }
}

const app = await NestFactory.create(AppModule, { logger: ["error", "warn"] });
app.enableShutdownHooks();
await app.listen(Number(process.env.PORT ?? 3000), "127.0.0.1");
console.log(`listening on ${await app.getUrl()}`);
