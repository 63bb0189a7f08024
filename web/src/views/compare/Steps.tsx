import type { DiffRunsResponse, StepDifference } from "@/api/schema";
import { Card } from "@/components/Page";
import { StatusBadge } from "@/components/Status";
import { Pager, TableFooter } from "@/components/Table";
import { capitalize, formatCount, plural } from "@/lib/format";
import { usePage } from "@/lib/paging";
import { urls } from "@/lib/router";
import { STATES, type State } from "@/lib/states";
import { GroupRow, PairTable, ValueCells } from "./PairTable";
import { type Runs, SIDES, type Side } from "./sides";
import { hasStep, isState, pathIn, statesOf } from "./step-states";
import { StepCauses } from "./Verdict";

const PAGE_SIZE = 12;

export function Steps({ runs, diff }: { runs: Runs; diff: DiffRunsResponse }) {
  const { steps = [], omittedStepCount = 0, uncomparedStepCount } = diff;
  const all = steps.flatMap((step) => (step.differences ?? []).map((it) => ({ step, ...it })));
  const { rows, pager } = usePage("steps", all, PAGE_SIZE);
  if (steps.length === 0) return null;
  return (
    <Card title="Steps that differ" note={formatCount(steps.length + omittedStepCount)} flush>
      <PairTable label="Results that differ, in causal order" subject="Result" runs={runs}>
        {[...new Set(rows.map(({ step }) => step))].map((step) => (
          <tbody key={step.path}>
            <GroupRow title={step.path ?? ""}>
              {SIDES.map((side) => (
                <td key={side}>
                  <StepLink runs={runs} step={step} side={side} />
                </td>
              ))}
            </GroupRow>
            {rows
              .filter((row) => row.step === step && !isState(row))
              .map(({ subject = "", left, right }) => (
                <tr key={subject}>
                  <th scope="row">{capitalize(subject)}</th>
                  <ValueCells values={[left, right]} />
                </tr>
              ))}
            {/* The verdict above has the causes of the first step. */}
            {step !== steps[0] && (
              <tr>
                <td colSpan={3}>
                  <StepCauses step={step} />
                </td>
              </tr>
            )}
          </tbody>
        ))}
      </PairTable>
      <Pager {...pager} />
      {omittedStepCount > 0 && (
        <TableFooter>Only the first {plural(steps.length, "step")} are listed.</TableFooter>
      )}
      {uncomparedStepCount && (
        <TableFooter>
          The undeclared files of {plural(uncomparedStepCount, "step")} were not compared.
        </TableFooter>
      )}
    </Card>
  );
}

function StepLink({ runs, step, side }: { runs: Runs; step: StepDifference; side: Side }) {
  if (!hasStep(step, side)) return <span class="muted">Not in this run</span>;
  const { runId } = runs[side];
  const path = pathIn(step, side);
  const state = statesOf(step)?.[side];
  return (
    <span class="row">
      <a href={urls.step(runId, path)} aria-label={`Open ${path} in ${runId}`}>
        Open
      </a>
      {state && state in STATES ? <StatusBadge state={state as State} /> : state}
    </span>
  );
}
