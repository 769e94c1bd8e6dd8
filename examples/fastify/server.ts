/** A web server that sends mails in the background: `node server.ts`. */

import Fastify from "fastify";
import { connect, InvalidError, NoSuchJobError } from "swarmmq";
import * as z from "zod";

const Mail = z.object({ to: z.email() });

const client = await connect();
const mails = client.queue("mails", { schema: Mail, attempts: 5 });

// In production this can be a process of its own.
mails.run({ concurrency: 16 }, (job) => {
  console.log(`a mail to ${job.data.to}`);
  return { sent: true };
});

const app = Fastify();

app.post("/mails", async (request, reply) => {
  const mail = Mail.safeParse(request.body);
  if (!mail.success) return await reply.code(400).send({ error: z.prettifyError(mail.error) });
  const job = await mails.send(mail.data);
  return await reply.code(202).send({ id: job.id });
});

app.get<{ Params: { id: string } }>("/mails/:id", async (request, reply) => {
  try {
    const job = await mails.find(request.params.id);
    const { state, result } = await job.record();
    return { state, result };
  } catch (error) {
    if (!(error instanceof NoSuchJobError || error instanceof InvalidError)) throw error;
    return await reply.code(404).send({ error: "no such mail" });
  }
});

// It runs after the last request, and waits for the jobs that run.
app.addHook("onClose", () => client.close());
process.once("SIGTERM", () => void app.close());

const url = await app.listen({ host: "127.0.0.1", port: Number(process.env.PORT ?? 3000) });
console.log(`listening on ${url}`);
