/** The jobs of `shop.py` in TypeScript, except `shop.charge`. Run them with `node shop.ts`. */

import { glob, mkdir, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";

import { connect } from "swarmmq";

interface Order {
  number: number;
  photos: number;
}

const client = await connect();
// The data of a job has the names of the parameters in Python.
const orders = client.queue<{ order: Order }>("shop.order");
const charges = client.queue<{ order: Order; cents: number }>("shop.charge", { attempts: 5 });
const invoices = client.queue<{ order: Order; cents: number; payment: string }>("shop.invoice");
const thumbnails = client.queue<{ number: number; photo: number }>("shop.thumbnail", { keep: 0 });
const summaries = client.queue<{ number: number }, string>("shop.summary");
const reports = client.queue("shop.report");

orders.run(async (job) => {
  const { order } = job.data;
  await job.send(charges, { order, cents: order.photos * 15 });
});

invoices.run(async (job) => {
  const { order, cents, payment } = job.data;
  const { number } = order;
  await write(`${number}/invoice.txt`, `${cents} cents, paid by ${payment}`);
  const jobs = Array.from({ length: order.photos }, (_, photo) =>
    thumbnails.bind({ number, photo }),
  );
  const onSuccess = summaries.bind({ number }, { dedupKey: String(number) });
  // The id of the batch, for the progress bar.
  return await job.sendBatch(jobs, { onSuccess });
});

thumbnails.run(({ data }) => write(`${data.number}/${data.photo}.thumbnail`, "a small picture"));

summaries.run(async ({ data }) => {
  return `order ${data.number}: ${await count(`${data.number}/*.thumbnail`)} thumbnails`;
});

reports.run(async (job) => {
  const day = (job.tick ?? new Date()).toISOString().slice(0, 10);
  await write(`report-${day}.txt`, `invoices: ${await count("*/invoice.txt")}`);
});

await client.setSchedule("nightly", "0 2 * * *", reports.bind({}), { zone: "Europe/Berlin" });

/** A job can run twice, and writing a file again does no harm. */
async function write(name: string, text: string): Promise<void> {
  const file = join("out", name);
  await mkdir(dirname(file), { recursive: true });
  await writeFile(file, text);
}

async function count(pattern: string): Promise<number> {
  return (await Array.fromAsync(glob(pattern, { cwd: "out" }))).length;
}
