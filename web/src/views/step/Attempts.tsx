import { useLiveRun } from "@/api/live-run";
import type { AttemptRecord } from "@/api/schema";
import { Card } from "@/components/Page";
import { StatusBadge, StatusIcon } from "@/components/Status";
import { Pager, Table } from "@/components/Table";
import { Elapsed, Time } from "@/components/Time";
import { formatDuration, parseDuration } from "@/lib/format";
import { usePage } from "@/lib/paging";
import { urls, useRoute, withQuery } from "@/lib/router";
import { formatExit, isInterrupted, type State, stateOf } from "@/lib/states";
import styles from "./Step.module.css";
import { formatCpuUsage, formatMemoryUsage } from "./usage";

const MAX_SWITCHED = 5;
const PAGE_SIZE = 10;

function useAttemptState(): (attempt: AttemptRecord) => State {
  const { summary } = useLiveRun();
  return ({ status }) => {
    const state = stateOf(status);
    return state === "running" && isInterrupted(summary) ? "interrupted" : state;
  };
}

export function AttemptDuration({ attempt }: { attempt: AttemptRecord }) {
  const state = useAttemptState()(attempt);
  if (state === "running") return <Elapsed start={attempt.startTime} />;
  const duration = state === "interrupted" ? undefined : parseDuration(attempt.duration);
  return <>{duration === undefined ? "–" : formatDuration(duration)}</>;
}

interface SwitcherProps {
  path: string;
  attempts: AttemptRecord[];
  current?: AttemptRecord;
}

export function AttemptSwitcher({ path, attempts, current }: SwitcherProps) {
  const { runId } = useLiveRun();
  const { tab } = useRoute().query;
  const stateOfAttempt = useAttemptState();
  if (attempts.length <= 1) return null;
  const shown = attempts.filter(
    (attempt, index) => attempt === current || index >= attempts.length - MAX_SWITCHED,
  );
  return (
    <nav class={styles.attempts} aria-label="Attempts">
      {shown.length < attempts.length && (
        <a href={urls.step(runId, path, { tab: "details" })}>All {attempts.length} attempts</a>
      )}
      {shown.map((attempt) => (
        <a
          key={attempt.number}
          class={styles.attempt}
          href={urls.step(runId, path, { tab, attempt: attempt.number })}
          aria-current={attempt === current || undefined}
        >
          <StatusIcon state={stateOfAttempt(attempt)} />
          <span class="name">Attempt {attempt.number}</span>
          <span class="truncate muted">
            <AttemptDuration attempt={attempt} />
            {attempt.worker && <span class="wide-only"> on {attempt.worker}</span>}
          </span>
        </a>
      ))}
    </nav>
  );
}

export function AttemptTable({ attempts }: { attempts: AttemptRecord[] }) {
  const stateOfAttempt = useAttemptState();
  const { rows, pager } = usePage("attempts", attempts, PAGE_SIZE);
  return (
    <Card title="Attempts" flush>
      <Table label="All attempts">
        <thead>
          <tr>
            <th scope="col">Log</th>
            <th scope="col">Outcome</th>
            <th scope="col">Started</th>
            <th scope="col">Worker</th>
            <th scope="col" data-numeric>
              Duration
            </th>
            <th scope="col" data-numeric>
              CPU time
            </th>
            <th scope="col" data-numeric>
              Peak memory
            </th>
          </tr>
        </thead>
        <tbody>
          {rows.map((attempt) => (
            <tr key={attempt.number}>
              <th scope="row">
                <a href={withQuery({ tab: "logs", attempt: attempt.number })}>
                  Attempt {attempt.number}
                </a>
              </th>
              <td>
                <StatusBadge state={stateOfAttempt(attempt)} /> {formatExit(attempt)}
              </td>
              <td>
                <Time time={attempt.startTime} />
              </td>
              <td>{attempt.worker ?? "–"}</td>
              <td data-numeric>
                <AttemptDuration attempt={attempt} />
              </td>
              <td data-numeric>{formatCpuUsage(attempt) ?? "–"}</td>
              <td data-numeric>{formatMemoryUsage(attempt) ?? "–"}</td>
            </tr>
          ))}
        </tbody>
      </Table>
      <Pager {...pager} />
    </Card>
  );
}

/** The processes of an attempt of a step with `nodes`. */
export function RankTable({ attempt }: { attempt?: AttemptRecord }) {
  const stateOfAttempt = useAttemptState();
  const ranks = (attempt?.ranks ?? []).map((rank, number) => ({ ...rank, number }));
  const { rows, pager } = usePage("ranks", ranks, PAGE_SIZE);
  if (ranks.length === 0) return null;
  return (
    <Card title={`Ranks of attempt ${attempt?.number}`} flush>
      <Table label="Ranks">
        <thead>
          <tr>
            <th scope="col">Rank</th>
            <th scope="col">Outcome</th>
            <th scope="col">Worker</th>
          </tr>
        </thead>
        <tbody>
          {rows.map((rank) => (
            <tr key={rank.number}>
              <th scope="row">{rank.number}</th>
              <td>
                <StatusBadge state={stateOfAttempt(rank)} /> {formatExit(rank)}
              </td>
              <td>{rank.worker}</td>
            </tr>
          ))}
        </tbody>
      </Table>
      <Pager {...pager} />
    </Card>
  );
}
