/** The programs of the pages run and have correct types, and the reference names everything. */

import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import * as swarmmq from "swarmmq";
import { Cluster } from "swarmmq/testing";

import { newDirectory, PROJECT, ROOT, setUp, startNode, startProcess } from "./support.ts";

const { cluster } = await setUp();
const PAGES = [
  "README.md",
  "crates/node/README.md",
  "docs/guides/typescript.md",
  "docs/guides/move-from-bullmq.md",
];
const directory = newDirectory();
const programs = PAGES.flatMap((page) => {
  const blocks = [...readFileSync(join(ROOT, page), "utf8").matchAll(/```ts\n(.*?)```/gs)];
  assert.ok(blocks.length > 0, page);
  return blocks.map(([, source], number) => {
    const name = `${page.replaceAll(/\W/g, "-")}-${number}.test.ts`;
    writeFileSync(join(directory, name), source!);
    return { name, source: source! };
  });
});

for (const { name, source } of programs) {
  test(`${name} prints what its page says`, async () => {
    const vitest = [join(PROJECT, "node_modules/vitest/vitest.mjs"), "run", name];
    const words = source.includes('"vitest"') ? vitest : [name];
    using program = startNode(words, cluster.environment, directory);
    const lines = await program.rest();
    if (/"vitest"|"node:test"/.test(source)) return assert.match(lines.join(), /pass/);
    const expected = [...source.matchAll(/\/\/ prints: (.*)/g)].map(([, line]) => line);
    assert.deepEqual(lines, expected);
  });
}

test("a type checker accepts the programs, and finds mistakes", async () => {
  writeFileSync(
    join(directory, "mistakes.ts"),
    `import { connect, type Queue } from "swarmmq";
    import * as z from "zod";
    const client = await connect();
    const mails = client.queue<{ to: string }, { sent: boolean }>("mails");
    // @ts-expect-error
    await mails.send({ too: "a" });
    // @ts-expect-error
    await mails.send({ to: "a" }, { delay: "2 days" });
    // @ts-expect-error
    await mails.send({ to: "a" }, { priority: 1 });
    // @ts-expect-error
    mails.run(async () => ({ sent: 1 }));
    // @ts-expect-error
    mails.run(async (job) => { await job.send(mails, { to: 1 }); return { sent: true }; });
    // @ts-expect-error
    (await (await mails.send({ to: "a" })).result()).other;
    const days = client.queue("days", { schema: z.string().transform((it) => new Date(it)) });
    days.run((job) => job.data.getTime());
    // @ts-expect-error
    await days.send(new Date());
    // @ts-expect-error
    await client.producer().send("a", { not: "bytes" });
    client.queue<{ day: Date }>("dates").run(async (job) => {
      // @ts-expect-error
      job.data.day.getTime();
      // @ts-expect-error
      (await job.step("now", () => new Date())).getTime();
      return job.data.day.length;
    });
    interface Tree { name: string; leaves?: Tree[] }
    const trees: Queue<Tree, number> = client.queue<Tree, number>("trees");
    trees.run(({ data }) => data.leaves?.[0]?.name.length ?? 0);
    client.queue<{ to: string }, void>("quiet").run(async () => {});`,
  );
  const compilerOptions = {
    strict: true,
    exactOptionalPropertyTypes: true,
    noEmit: true,
    module: "nodenext",
    target: "esnext",
  };
  writeFileSync(join(directory, "tsconfig.json"), JSON.stringify({ compilerOptions }));
  using tsc = startProcess(join(PROJECT, "node_modules/.bin/tsc"), [], {}, directory);
  assert.deepEqual(await tsc.rest(), []);
});

test("the reference names every export, method and option", () => {
  const reference = readFileSync(join(ROOT, "docs/reference/typescript.md"), "utf8");
  const types = (file: string) =>
    readFileSync(join(PROJECT, "node_modules/swarmmq/dist", `${file}.d.ts`), "utf8");
  const files = "administration attempt batch client consumer job job-handle message options";
  const declared = `${files} producer puller queue sent-job testing worker`.split(" ").map(types);
  const members = declared.join().matchAll(/^ {4}(?:readonly |get )?(\w+)[?(:<]/gm);
  const names = [...Object.keys(swarmmq), Cluster.name, ...members.map(([, name]) => name!)];
  assert.ok(names.length > 200);
  const internal = ["constructor", "blank", "toJSON", "epochNanoseconds"];
  const isNamed = (name: string) => new RegExp(`\`[^\`\\n]*\\b${name}\\b`).test(reference);
  assert.deepEqual(
    [...new Set(names)].filter((name) => !internal.includes(name) && !isNamed(name)),
    [],
  );
});
