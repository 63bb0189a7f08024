// The inputs that differ: code, parameters, and everything else.

import type { Cause } from "@/api/schema";
import { Button } from "@/components/Button";
import { Card } from "@/components/Page";
import { Tag } from "@/components/Status";
import { Pager, TableFooter } from "@/components/Table";
import { TextDiff } from "@/components/TextDiff";
import { capitalize, plural } from "@/lib/format";
import { usePage } from "@/lib/paging";
import { updateQuery, useRoute } from "@/lib/router";
import styles from "./Compare.module.css";
import { GROUPS, groupOf, isCertain, isRelated, isRemark, splitSubject } from "./causes";
import { GroupRow, PairTable, ValueCells } from "./PairTable";
import type { ParameterRow } from "./parameters";
import type { Runs } from "./sides";

const FILES_PER_PAGE = 10;
const ROWS_PER_PAGE = 20;

function RelevanceTag({ cause }: { cause: Cause }) {
  if (!isRelated(cause)) return null;
  return isCertain(cause) ? <Tag tone="accent">cause</Tag> : <Tag>possible cause</Tag>;
}

export function CodeChanges({ causes }: { causes: Cause[] }) {
  const { rows, pager } = usePage("files", causes, FILES_PER_PAGE);
  if (causes.length === 0) return null;
  const hasRelated = causes.some(isRelated);
  return (
    <Card title="Code" note={plural(causes.length, "change")} flush>
      {rows.map((cause) => {
        const name = splitSubject(cause).name ?? cause.difference?.subject;
        const isOpen = isRelated(cause) || !hasRelated;
        return (
          <details key={cause.difference?.subject} class={styles.file} open={isOpen}>
            <summary>
              <code class="name">{name}</code>
              {isOpen ? <RelevanceTag cause={cause} /> : <span class="muted small">unrelated</span>}
            </summary>
            <TextDiff hunks={cause.textDiff ?? ""} label={`Changes of ${name}`} />
          </details>
        );
      })}
      <Pager {...pager} />
    </Card>
  );
}

export function Parameters({ runs, parameters }: { runs: Runs; parameters: ParameterRow[] }) {
  const { rows, pager } = usePage("parameters", parameters, ROWS_PER_PAGE);
  if (parameters.length === 0) return null;
  const changedCount = parameters.filter(({ differs }) => differs).length;
  const note = changedCount ? `${changedCount} of ${parameters.length} changed` : "all the same";
  return (
    <Card title="Parameters" note={note} flush>
      <PairTable label="Parameters of both runs" subject="Parameter" runs={runs}>
        <tbody>
          {rows.map(({ name, texts, differs }) => (
            <tr key={name} class={differs ? undefined : "muted"}>
              <th scope="row">
                <span class="row">
                  <span class={differs ? "name" : undefined}>{name}</span>
                  {differs && <Tag tone="warning">changed</Tag>}
                </span>
              </th>
              <ValueCells values={texts} texts={texts} />
            </tr>
          ))}
        </tbody>
      </PairTable>
      <Pager {...pager} />
    </Card>
  );
}

interface OtherInputsProps {
  runs: Runs;
  causes: Cause[];
  omittedCount?: number;
}

export function OtherInputs({ runs, causes, omittedCount }: OtherInputsProps) {
  const isUnfolded = useRoute().query.unrelated === "show";
  const related = causes.filter(isRelated);
  const rank = (cause: Cause) => GROUPS.indexOf(groupOf(cause));
  const listed = [...(isUnfolded ? causes : related)].sort((a, b) => rank(a) - rank(b));
  const { rows, pager } = usePage("inputs", listed, ROWS_PER_PAGE);
  if (causes.length === 0) return null;
  const unrelatedCount = causes.length - related.length;
  const toggle = unrelatedCount > 0 && (
    <Button small onClick={() => updateQuery({ unrelated: isUnfolded ? undefined : "show" })}>
      {isUnfolded ? "Hide" : "Show"} {plural(unrelatedCount, "unrelated difference")}
    </Button>
  );
  return (
    <Card title="Other inputs" actions={toggle} flush>
      {rows.length > 0 && (
        <>
          <PairTable label="Other inputs that differ" subject="Input" runs={runs}>
            {[...new Set(rows.map(groupOf))].map((group) => (
              <tbody key={group}>
                <GroupRow title={group} />
                {rows
                  .filter((cause) => groupOf(cause) === group)
                  .map((cause) => (
                    <CauseRow key={cause.difference?.subject} cause={cause} />
                  ))}
              </tbody>
            ))}
          </PairTable>
          <Pager {...pager} />
          {omittedCount && (
            <TableFooter>Not listed: {plural(omittedCount, "more input")}.</TableFooter>
          )}
        </>
      )}
    </Card>
  );
}

function CauseRow({ cause }: { cause: Cause }) {
  const { subject = "", left, right } = cause.difference ?? {};
  const heading = (
    <span class="row">
      {capitalize(subject)} <RelevanceTag cause={cause} />
    </span>
  );
  if (isRemark(cause)) {
    return (
      <tr>
        <td colSpan={3}>{heading}</td>
      </tr>
    );
  }
  return (
    <tr>
      <th scope="row">{heading}</th>
      <ValueCells values={[left, right]} />
    </tr>
  );
}
