import { Activity, Layers, X } from "lucide-preact";
import { useState } from "preact/hooks";
import { useLiveRun } from "@/api/live-run";
import { useCall } from "@/api/queries";
import type { RunningProcess, RunningStep } from "@/api/schema";
import { Button } from "@/components/Button";
import { Code } from "@/components/Code";
import { Loaded } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { Table, TableFooter } from "@/components/Table";
import { formatCount, formatDuration, formatSize, parseDuration, plural } from "@/lib/format";
import { urls } from "@/lib/router";
import { isLive } from "@/lib/states";

const METHOD = "StepService/ListRunningSteps";
const MAX_ROWS = 10;

/** What is running in the run on display (path "") or in a step, and what it uses now. */
export function RunningSteps({ path }: { path: string }) {
  const { runId, summary } = useLiveRun();
  const enabled = isLive(summary);
  const { data } = useCall(METHOD, { runId, path }, { enabled, poll: true });
  const { steps = [], totalSize = 0 } = data ?? {};
  const [showsStacks, setShowsStacks] = useState(false);
  if (!enabled || steps.length === 0) return null;

  const hasGpus = steps.some((step) => step.process?.gpu);
  const figures = ["Process", "Elapsed", "CPUs", "Memory", ...(hasGpus ? ["GPU"] : [])];
  const button = (
    <Button small icon={Layers} expanded={showsStacks} onClick={() => setShowsStacks(true)}>
      Show stacks
    </Button>
  );
  return (
    <>
      <Card title="Running now" icon={Activity} actions={!showsStacks && button} flush>
        <Table label="Running steps">
          <thead>
            <tr>
              <th scope="col">Step</th>
              <th scope="col">Worker</th>
              {figures.map((title) => (
                <th key={title} scope="col" data-numeric>
                  {title}
                </th>
              ))}
            </tr>
          </thead>
          <tbody>
            {steps.slice(0, MAX_ROWS).map((step) => (
              <Row key={step.path} step={step} hasGpus={hasGpus} />
            ))}
          </tbody>
        </Table>
        {totalSize > MAX_ROWS && (
          <TableFooter>
            {MAX_ROWS} of {plural(totalSize, "running step")}
          </TableFooter>
        )}
      </Card>
      {showsStacks && <Stacks path={path} onClose={() => setShowsStacks(false)} />}
    </>
  );
}

function Row({ step, hasGpus }: { step: RunningStep; hasGpus: boolean }) {
  const { path, worker, process = {} } = step;
  const { runId } = useLiveRun();
  const elapsed = parseDuration(process.elapsed);
  return (
    <tr>
      <th scope="row">
        <a class="name" href={urls.step(runId, path)}>
          {path}
        </a>
      </th>
      <td>{worker}</td>
      <td data-numeric>{process.pid}</td>
      <td data-numeric>{elapsed !== undefined && formatDuration(elapsed)}</td>
      <td data-numeric>{formatCpus(process)}</td>
      <td data-numeric>{formatMemory(process)}</td>
      {hasGpus && <td data-numeric>{formatGpu(process)}</td>}
    </tr>
  );
}

function formatCpus({ usage, requestedCpuMillis = 0 }: RunningProcess) {
  if (!usage) return undefined;
  return `${((usage.cpuMillis ?? 0) / 1000).toFixed(2)} of ${formatCount(requestedCpuMillis / 1000)}`;
}

function formatMemory({ usage, requestedMemoryBytes }: RunningProcess) {
  if (!usage) return undefined;
  const used = formatSize(usage.memoryBytes ?? 0);
  return requestedMemoryBytes ? `${used} of ${formatSize(requestedMemoryBytes)}` : used;
}

function formatGpu({ gpu }: RunningProcess) {
  if (!gpu) return undefined;
  const memory = formatSize(gpu.memoryBytes ?? 0);
  return gpu.utilizationPercent === undefined ? memory : `${gpu.utilizationPercent}%, ${memory}`;
}

function Stacks({ path, onClose }: { path: string; onClose: () => void }) {
  const { runId } = useLiveRun();
  const query = useCall(METHOD, { runId, path, includeStacks: true });
  const actions = (
    <>
      <Button small busy={query.isFetching} onClick={() => query.refetch()}>
        Read again
      </Button>
      <Button small icon={X} label="Hide the stacks" onClick={onClose} />
    </>
  );
  return (
    <Card title="Stacks" icon={Layers} actions={actions} flush>
      <Loaded query={query}>
        {({ steps = [] }) => <Code text={steps.map(formatStacks).join("\n")} />}
      </Loaded>
    </Card>
  );
}

function formatStacks({ path, attempt, worker, process }: RunningStep) {
  const stacks = process?.stacks ?? "Its stacks could not be read; try again.\n";
  return `${path}, attempt ${attempt} on ${worker}\n${stacks}`;
}
