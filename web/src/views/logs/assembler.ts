import type { ReadLogsResponse } from "@/api/schema";
import { decodeBase64 } from "@/lib/base64";
import { formatSize, parseTime } from "@/lib/format";
import type { Origin } from "./chunk";
import type { Log } from "./log";

const MAX_ASCII = 0x7f;

interface Attempt {
  path: string;
  /** The bytes of its output that are in the log. */
  offset: number;
  hasEnded: boolean;
  streams: Map<Origin["kind"], { origin: Origin; decoder: TextDecoder }>;
}

/**
 * Writes the messages of ReadLogs to a log. After a reconnection, the server repeats all output,
 * possibly in another order and in other pieces; what the log already has is skipped.
 */
export class Assembler {
  /** Whether the output of the attempt that ended last was cut off. */
  wasTruncated = false;
  private readonly attempts = new Map<string, Attempt>();
  private readonly paths = new Set<string>();
  /** The attempts that the current connection has started and not ended. */
  private readonly open = new Map<string, Attempt>();
  private endedCount = 0;

  constructor(private readonly log: Log) {}

  get hasRunningAttempts() {
    return this.endedCount < this.attempts.size;
  }

  reconnect() {
    this.open.clear();
  }

  push(message: ReadLogsResponse) {
    const { path = "", attempt: number = 1, time, end } = message;
    const name = `${path} ${number}`;
    // A lost attempt and its replacement have the same number, but start at different times.
    const attempt = this.open.get(name) ?? this.attemptFor(`${name} ${time}`, path, number);
    this.open.set(name, attempt);
    this.write(attempt, message);
    if (!end) return;
    this.open.delete(name);
    this.closeStreams(attempt);
    this.wasTruncated = end.isTruncated ?? false;
    if (attempt.hasEnded) return;
    attempt.hasEnded = true;
    this.endedCount++;
    if (end.droppedBytes) this.noteOmission(attempt, end.droppedBytes);
    if (end.isTruncated) this.log.note(path, "The worker died, so output may be missing here");
  }

  private attemptFor(key: string, path: string, number: number): Attempt {
    const known = this.attempts.get(key);
    if (known) return known;
    if (this.paths.has(path)) this.log.note(path, `Attempt ${number}`);
    const attempt = { path, offset: 0, hasEnded: false, streams: new Map() };
    this.paths.add(path);
    this.attempts.set(key, attempt);
    return attempt;
  }

  private write(attempt: Attempt, message: ReadLogsResponse) {
    const { data = "", nextOffset = 0, omittedBytes, isStderr, time } = message;
    const newLength = nextOffset - attempt.offset;
    if (newLength <= 0) return;
    attempt.offset = nextOffset;
    const bytes = decodeBase64(data);
    if (omittedBytes && newLength >= bytes.length) this.noteOmission(attempt, omittedBytes);
    const kind = isStderr ? "stderr" : "stdout";
    const stream = attempt.streams.get(kind) ?? {
      origin: { path: attempt.path, kind },
      decoder: new TextDecoder(),
    };
    attempt.streams.set(kind, stream);
    // Streaming is slower, and only needed if the last character may be incomplete.
    const options = { stream: (bytes.at(-1) ?? 0) > MAX_ASCII };
    const text = stream.decoder.decode(bytes.subarray(-newLength), options);
    this.log.write(stream.origin, text, parseTime(time));
  }

  private noteOmission(attempt: Attempt, bytes: number) {
    this.closeStreams(attempt);
    this.log.note(attempt.path, `${formatSize(bytes)} omitted: the output exceeded its limit`);
  }

  private closeStreams({ streams }: Attempt) {
    for (const { origin } of streams.values()) this.log.close(origin);
    streams.clear();
  }
}
