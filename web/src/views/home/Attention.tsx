import { ChevronDown, ChevronUp, CircleCheck } from "lucide-preact";
import { useCall } from "@/api/queries";
import type { AttentionItem, AttentionKind } from "@/api/schema";
import { Button } from "@/components/Button";
import { Loaded, Message } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { TableFooter } from "@/components/Table";
import { Time } from "@/components/Time";
import { capitalize, formatCount, plural } from "@/lib/format";
import { updateQuery, urls, useRoute } from "@/lib/router";
import styles from "./Attention.module.css";
import { ATTENTION_KINDS } from "./attention-kinds";

const FOLDED_COUNT = 5;

/** What does not resolve itself, such as approvals, failures and late runs. */
export function Attention() {
  const query = useCall("OverviewService/ListAttentionItems", {}, { poll: true });
  const isUnfolded = useRoute().query.attention === "all";
  const { items = [], omittedCount = 0 } = query.data ?? {};
  if (query.isSuccess && items.length === 0) return <AllClear />;
  const total = items.length + omittedCount;
  return (
    <Card title="Needs attention" note={total > 0 && formatCount(total)} flush>
      <Loaded query={query}>
        {() => (
          <ul class={styles.list}>
            {(isUnfolded ? items : items.slice(0, FOLDED_COUNT)).map((item) => (
              <Item
                key={[item.kind, item.run?.runId ?? item.pipeline, item.step, item.message].join()}
                item={item}
              />
            ))}
          </ul>
        )}
      </Loaded>
      {items.length > FOLDED_COUNT && (
        <TableFooter>
          <Button
            variant="quiet"
            small
            icon={isUnfolded ? ChevronUp : ChevronDown}
            onClick={() => updateQuery({ attention: isUnfolded ? undefined : "all" })}
          >
            {isUnfolded ? "Show fewer" : `Show ${items.length - FOLDED_COUNT} more`}
          </Button>
          {isUnfolded && omittedCount > 0 && (
            <a href={urls.runs()}>Find {formatCount(omittedCount)} more in the list of runs</a>
          )}
        </TableFooter>
      )}
    </Card>
  );
}

const AllClear = () => (
  <Card flush>
    <p class={styles.allClear}>
      <CircleCheck aria-hidden />
      Nothing needs attention.
    </p>
  </Card>
);

function Item({ item }: { item: AttentionItem }) {
  const { kind = "ATTENTION_KIND_UNSPECIFIED", pipeline, run, step, message, time } = item;
  const { icon: Icon, tone, predicate, action } = ATTENTION_KINDS[kind];
  const { equalFailureCount = 0 } = item;
  const subject = run?.runId ?? pipeline;
  return (
    <li class={styles.item}>
      <span class={styles.icon} data-tone={tone}>
        <Icon aria-hidden />
      </span>
      <div class={styles.text}>
        <p>
          <strong>{subject}</strong> {predicate}
          {step && (
            <>
              {" "}
              at <span class="name">{step}</span>
            </>
          )}
          {equalFailureCount > 0 && `, like ${plural(equalFailureCount, "earlier run")}`}
        </p>
        {message && (
          <p class={styles.message}>
            <Detail kind={kind} message={message} />
          </p>
        )}
      </div>
      <Time time={time} />
      <Button
        small
        variant={kind === "ATTENTION_KIND_APPROVAL" ? "primary" : "default"}
        href={run ? urls.run(run.runId) : urls.pipeline(pipeline)}
        label={`${action} ${subject}`}
      >
        {action}
      </Button>
    </li>
  );
}

function Detail({ kind, message }: { kind: AttentionKind; message: string }) {
  if (kind === "ATTENTION_KIND_FAILURE") return <code>{message}</code>;
  // A question is its author's text, and any other message is the service's.
  return <Message text={kind === "ATTENTION_KIND_APPROVAL" ? message : capitalize(message)} />;
}
