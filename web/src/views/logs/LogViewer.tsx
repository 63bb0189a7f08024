import { useLiveRun } from "@/api/live-run";
import { lazy } from "@/components/lazy";
import { isInterrupted } from "@/lib/states";
import type { LogProps } from "./LogPanel";

const LogPanel = lazy(async () => (await import("./LogPanel")).LogPanel);

/** The log of the run on display, of a composite, or of a step. It fills the rest of the window. */
export function LogViewer(props: LogProps) {
  const { summary } = useLiveRun();
  // After a retry or a resumption, the server has other attempts, so the log starts afresh.
  const key = [props.path, props.attempt, summary.generation, isInterrupted(summary)].join(" ");
  return <LogPanel key={key} {...props} />;
}
