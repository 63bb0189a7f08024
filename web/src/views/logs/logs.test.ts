import { expect, test } from "@playwright/test";
import type { ReadLogsResponse } from "@/api/schema";
import { Assembler } from "./assembler";
import type { Origin } from "./chunk";
import { toPlainText } from "./download";
import { plainText } from "./escapes";
import { Log } from "./log";
import { findLastLine, Search, toPattern } from "./search";
import { MAX_LINE_LENGTH, toSpans } from "./spans";

const STDOUT: Origin = { path: "a", kind: "stdout" };

function logOf(...pieces: string[]) {
  const log = new Log();
  for (const piece of pieces) log.write(STDOUT, piece);
  return log;
}

const textsOf = (log: Log, from = 0, to = log.count) =>
  log.lines(from, to).map(({ text }) => plainText(text));

function message(data: string | Buffer, nextOffset: number, fields: ReadLogsResponse = {}) {
  const time = "2026-01-01T00:00:00Z";
  const encoded = Buffer.from(data).toString("base64");
  return { path: "a", attempt: 1, time, data: encoded, nextOffset, ...fields };
}

function assemble(...connections: ReadLogsResponse[][]) {
  const log = new Log();
  const assembler = new Assembler(log);
  for (const messages of connections) {
    assembler.reconnect();
    for (const each of messages) assembler.push(each);
  }
  return log;
}

test("any range of lines can be read, however the output was split", () => {
  const log = logOf("one\ntw", "o\n\nfour\r\nfive\n", "si", "x");
  const all = ["one", "two", "", "four", "five", "six"];
  for (let from = 0; from <= all.length; from++) {
    for (let to = from; to <= all.length; to++) {
      expect(textsOf(log, from, to)).toEqual(all.slice(from, to));
    }
  }
});

test("a progress bar shows its last state", () => {
  expect(textsOf(logOf("1%\r", "2%\r"))).toEqual(["2%"]);
  expect(textsOf(logOf("1%\r", "2%"))).toEqual(["2%"]);
  expect(textsOf(logOf("\r1%", "\r100%\r\nnext\n"))).toEqual(["100%", "next"]);
});

test("a style lasts until it is reset, across lines, chunks and redraws", () => {
  const log = logOf("\x1b[1m\x1b[31ma\nb\n", "c\n", "\x1b[0mx\rd\n");
  const colors = [0, 1, 2, 3].map((index) => toSpans(log.lines(index, index + 1)[0]?.text ?? ""));
  expect(colors.map(([span]) => span?.color)).toEqual(["red", "red", "red", undefined]);
  expect(colors[2]?.[0]?.decorations).toEqual(["bold"]);
});

test("all kinds of colours are understood, and other sequences dropped", () => {
  const line = "\x1b[2K\x1b[92ma\x1b]8;;http://x\x1b\\\x1b[38;5;208mb\x1b(B\x07\x1b[38;2;1;2;3mc";
  expect(toSpans(line).map(({ text, color }) => `${text} ${color}`)).toEqual([
    "a bright-green",
    "b rgb(255, 135, 0)",
    "c rgb(1, 2, 3)",
  ]);
});

test("a match is marked across colours, and in the hidden part of a long line", () => {
  const marked = (line: string) =>
    toSpans(line, toPattern("a.b")).flatMap(({ text, isMatch }) => (isMatch ? text : []));
  expect(marked("A\x1b[31m.ba.b axb")).toEqual(["A", ".b", "a.b"]);
  const long = `${"x".repeat(100_000)}a.b${"x".repeat(100_000)}`;
  expect(marked(long)).toEqual(["a.b"]);
  expect(toSpans(long).map(({ text }) => text)).toEqual([
    "x".repeat(MAX_LINE_LENGTH),
    " … 196,003 more characters",
  ]);
});

test("a search counts lines, ignores escape sequences, and keeps up with the log", () => {
  const log = logOf("m m\n\n\x1b[31mx\nM\n", "x\nm");
  const search = new Search(log, toPattern("m"));
  const found = () => {
    search.advance(Number.POSITIVE_INFINITY);
    return Array.from({ length: search.count }, (_, match) => search.lineOf(match));
  };
  expect(found()).toEqual([0, 3, 5]);
  log.write(STDOUT, "\rx\nm\n");
  expect(found()).toEqual([0, 3, 6]);
  expect(findLastLine(log, toPattern("x"))).toBe(5);
});

test("output that is repeated in other pieces is skipped, even within a character", () => {
  const bytes = Buffer.from("one\né\nthree\n");
  const whole = [message(bytes, bytes.length), message("", bytes.length, { end: {} })];
  const log = assemble([message(bytes.subarray(0, 5), 5)], whole, whole);
  expect(textsOf(log)).toEqual(["one", "é", "three"]);
});

test("gaps and further attempts are noted once", () => {
  const messages = [
    message("he", 2),
    message("tail", 6, { omittedBytes: 2048 }),
    message("", 6, { end: { isTruncated: true } }),
    message("again\n", 6, { time: "2026-01-01T00:01:00Z" }),
  ];
  expect(textsOf(assemble(messages, messages))).toEqual([
    "he",
    "2.0 KiB omitted: the output exceeded its limit",
    "tail",
    "The worker died, so output may be missing here",
    "Attempt 1",
    "again",
  ]);
});

test("lines of interleaved steps stay whole, and are labelled in a download", () => {
  const log = assemble([message("o", 1), message("x\ny\n", 4, { path: "b" }), message("k\n", 3)]);
  expect(toPlainText(log, "").join("")).toBe("b | x\nb | y\na | ok\n");
});
