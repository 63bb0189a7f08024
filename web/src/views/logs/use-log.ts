import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { isTransient, stream } from "@/api/client";
import { useLiveRun } from "@/api/live-run";
import { sleep } from "@/lib/async";
import { usePageVisible } from "@/lib/hooks";
import { isLive } from "@/lib/states";
import { Assembler } from "./assembler";
import { Log } from "./log";

const RECONNECT_DELAY_MS = 1000;
/** Output is displayed at once after a pause, and otherwise at most this often. */
const MIN_UPDATE_MS = 100;

type LogStatus = "loading" | "live" | "complete";

interface Outcome {
  error?: Error;
}

/** Calls `action` soon, but leaves an interval between calls. */
function throttle(action: () => void, intervalMs: number) {
  let [isScheduled, lastTime] = [false, -intervalMs];
  const run = () => {
    [isScheduled, lastTime] = [false, performance.now()];
    action();
  };
  return () => {
    if (isScheduled) return;
    isScheduled = true;
    setTimeout(run, lastTime + intervalMs - performance.now());
  };
}

/** Reads and follows a log of the run on display. Its arguments must not change. */
export function useLog(path: string, attempt?: number) {
  const { runId, summary } = useLiveRun();
  const [log] = useState(() => new Log());
  const [assembler] = useState(() => new Assembler(log));
  const [, setVersion] = useState(0);
  const [outcome, setOutcome] = useState<Outcome>();
  const isRunLive = useRef(false);
  isRunLive.current = isLive(summary);
  const isReading = usePageVisible() && !outcome;

  useLayoutEffect(() => {
    if (!isReading) return;
    const controller = new AbortController();
    const { signal } = controller;
    const update = throttle(() => setVersion((version) => version + 1), MIN_UPDATE_MS);
    const request = { runId, path, attempt, follow: true, stopAtStepEnd: true };

    /** True if no more output can follow. */
    const read = async () => {
      assembler.reconnect();
      for await (const message of stream("RunService/ReadLogs", request, signal)) {
        assembler.push(message);
        update();
        if (log.isFull) return true;
      }
      // A run can be interrupted and resumed before its summary shows it.
      const mayContinue = !path || assembler.wasTruncated || assembler.hasRunningAttempts;
      return !(mayContinue && isRunLive.current);
    };
    const retryTransient = (error: unknown) => {
      if (!isTransient(error)) throw error;
    };
    const readToEnd = async () => {
      while (!(await read().catch(retryTransient))) await sleep(RECONNECT_DELAY_MS, signal);
    };
    readToEnd().then(
      () => setOutcome({}),
      (error) => signal.aborted || setOutcome({ error }),
    );
    return () => controller.abort();
  }, [runId, path, attempt, log, assembler, isReading]);

  // The stream outlasts the selected attempt if its step goes on with the next one.
  const hasAttemptEnded = Boolean(attempt) && log.count > 0 && !assembler.hasRunningAttempts;
  let status: LogStatus = isRunLive.current ? "live" : "loading";
  if (outcome || hasAttemptEnded) status = "complete";
  return { log, status, error: outcome?.error };
}
