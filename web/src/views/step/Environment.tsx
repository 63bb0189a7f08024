import type { StepEnvironment } from "@/api/schema";
import { SearchInput } from "@/components/Form";
import { Card, Facts, ScrollArea } from "@/components/Page";
import { classes } from "@/lib/classes";
import { plural } from "@/lib/format";
import { updateQuery, useRoute } from "@/lib/router";
import styles from "./Step.module.css";

interface Props {
  environment: StepEnvironment;
  note?: string;
}

export function Environment({ environment: { system, python, image, packages }, note }: Props) {
  return (
    <Card title="Environment" note={note} flush>
      <div class={styles.section}>
        <Facts
          facts={[
            ["System", system],
            ["Python", python],
            ["Image", image && <code>{image}</code>],
          ]}
        />
      </div>
      {packages && <Packages versions={packages} />}
    </Card>
  );
}

function Packages({ versions }: { versions: Record<string, string> }) {
  const { package: filter = "" } = useRoute().query;
  const names = Object.keys(versions).sort((left, right) => left.localeCompare(right));
  const matches = names.filter((name) => name.toLowerCase().includes(filter.trim().toLowerCase()));
  return (
    <div class={styles.section}>
      <div class={classes("row", styles.packageHeader)}>
        <h3 aria-live="polite">
          {filter && `${matches.length} of `}
          {plural(names.length, "package")}
        </h3>
        <SearchInput
          label="Filter packages"
          value={filter}
          onChange={(text) => updateQuery({ package: text })}
        />
      </div>
      {matches.length > 0 && (
        <ScrollArea label="Packages" class={styles.packages}>
          <ul>
            {matches.map((name) => (
              <li key={name}>
                <span class="truncate" title={name}>
                  {name}
                </span>
                <code class="muted">{versions[name]}</code>
              </li>
            ))}
          </ul>
        </ScrollArea>
      )}
    </div>
  );
}
