import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { newDirectory, PROJECT, ROOT, setUp, startNode, startProcess, until } from "./support.ts";

const { client, cluster } = await setUp();
const EXAMPLES = join(PROJECT, "examples");
/** The programs of an environment that has the Python package. */
const PYTHON_PROGRAMS = process.env.SWARMMQ_TEST_PYTHON_PROGRAMS!;

async function useMailServer(file: string) {
  using server = startNode([file], { ...cluster.environment, PORT: "0" });
  const url = /http:\S+/.exec(await server.line())![0];
  const post = (body: object) =>
    fetch(`${url}/mails`, {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify(body),
    });
  assert.equal((await post({ to: "no address" })).status, 400);
  const accepted = await post({ to: "anna@example.com" });
  assert.equal(accepted.status, 202);
  const { id } = (await accepted.json()) as { id: string };
  const read = async () => (await (await fetch(`${url}/mails/${id}`)).json()) as { state: string };
  await until(async () => (await read()).state === "succeeded");
  assert.deepEqual(await read(), { state: "succeeded", result: { sent: true } });
  assert.equal((await fetch(`${url}/mails/unknown`)).status, 404);
  server.child.kill("SIGTERM");
  const exit = await server.exit;
  assert.equal(server.errors(), "");
  return exit;
}

test("the server with Fastify sends a mail, and stops at SIGTERM", async () => {
  assert.equal(await useMailServer(join(EXAMPLES, "fastify/server.ts")), 0);
});

test("the server with NestJS sends a mail, and stops at SIGTERM", async () => {
  const nest = join(EXAMPLES, "nestjs");
  using tsc = startProcess(join(PROJECT, "node_modules/.bin/tsc"), [], {}, nest);
  await tsc.rest();
  assert.equal(await useMailServer(join(nest, "dist/main.js")), "SIGTERM");
});

test("the shop works with one step in Python, and the others in TypeScript", async () => {
  const directory = newDirectory();
  const shop = join(ROOT, "examples/shop");
  const variables = { ...cluster.environment, PYTHONPATH: shop, PYTHONDONTWRITEBYTECODE: "1" };
  const python = (program: string, ...words: string[]) =>
    startProcess(join(PYTHON_PROGRAMS, program), words, variables, directory);
  using typescript = startNode([join(EXAMPLES, "shop/shop.ts")], variables, directory);
  using _charges = python("swarmmq-worker", "shop:jobs", "--only", "shop.charge");
  using order = python("python", join(shop, "order.py"), "30");

  assert.equal((await order.rest()).at(-1), "order 1: 30 thumbnails");
  const [payment, ...others] = readdirSync(join(directory, "out/payments"));
  const invoice = readFileSync(join(directory, "out/1/invoice.txt"), "utf8");
  assert.deepEqual([invoice, others], [`450 cents, paid by payment-${payment}`, []]);
  assert.equal(typescript.errors(), "");
});

test("Python runs a job of TypeScript, and gives a unique one the same name", async () => {
  const source = `
import swarmmq
jobs = swarmmq.Jobs()
@jobs.job("greet", unique=True)
def greet(name: str, times: int) -> list[str]:
    return [name] * times
print(greet.send("Zoë 🍎", 2).id, flush=True)
input()
jobs.run()`;
  using python = startProcess(join(PYTHON_PROGRAMS, "python"), ["-c", source], cluster.environment);
  const id = await python.line();
  const greetings = client.queue("greet", { unique: true });
  assert.equal((await greetings.send({ times: 2, name: "Zoë 🍎" })).id, id);
  const sent = await greetings.send({ name: "Ann", times: 3 });
  python.child.stdin.write("\n");
  assert.deepEqual(await sent.result(), ["Ann", "Ann", "Ann"]);
});

test("the command line gets the result of a job that TypeScript runs", async () => {
  await using worker = client.queue<{ n: number }>("double").run(({ data }) => 2 * data.n);
  await worker.ready;
  const printed = await cluster.command("send", "double", '{"n":21}', "--keep", "1h", "--wait");
  assert.match(printed, /^42$/m);
});
