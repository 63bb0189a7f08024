import { FileDiff } from "lucide-preact";
import type { GetPipelineResponse, PipelineVersion } from "@/api/schema";
import { Commit } from "@/components/Commit";
import { Loaded } from "@/components/Feedback";
import { Segmented } from "@/components/Form";
import { Card, Facts } from "@/components/Page";
import { Tag } from "@/components/Status";
import { TextDiff } from "@/components/TextDiff";
import { Time } from "@/components/Time";
import { Values } from "@/components/Values";
import { updateQuery, useRoute, withQuery } from "@/lib/router";
import { ReleaseCard } from "./ReleaseCard";
import { RollBackButton } from "./RollBackButton";
import { AdoptButton } from "./RolledBack";
import { useVersionDiff, VersionChanges } from "./VersionChanges";
import styles from "./Versions.module.css";

const BASES = [
  ["previous", "Previous"],
  ["current", "Current"],
] as const;

export function VersionsTab({ deployment }: { deployment: GetPipelineResponse }) {
  const { query } = useRoute();
  const { pipeline: { name = "", version: currentVersion = {} } = {}, versions = [] } = deployment;
  const shown = versions.find(({ number }) => String(number) === query.version) ?? currentVersion;
  const [number = 0, current = 0] = [shown.number, currentVersion.number];
  const previous = versions.find((it) => (it.number ?? 0) < number)?.number;
  const isCurrent = number === current;
  const isAgainstCurrent = !isCurrent && (query.against === "current" || !previous);
  const base = isAgainstCurrent ? current : previous;
  return (
    <div class={styles.layout}>
      <Card flush>
        <ol class={styles.list} aria-label="Versions">
          {versions.map((version) => (
            <VersionItem
              key={version.number}
              version={version}
              isCurrent={version.number === current}
              isShown={version.number === number}
            />
          ))}
        </ol>
      </Card>
      <div class="stack">
        <Card
          title={`Version ${number}`}
          actions={
            !isCurrent && (
              <>
                {shown.isRolledBack && !shown.adoptedBy && (
                  <AdoptButton name={name} version={number} />
                )}
                <RollBackButton name={name} version={number} current={current} />
              </>
            )
          }
        >
          <Facts
            facts={[
              ["Project", shown.project],
              ["File", shown.file],
              [
                "Its data",
                shown.isRolledBack && (shown.adoptedBy ? `Adopted by ${shown.adoptedBy}` : "Stale"),
              ],
            ]}
          />
        </Card>
        {isCurrent && <ReleaseCard name={name} />}
        {isCurrent && deployment.parameters && (
          <Card title="Parameters">
            <Values values={deployment.parameters} />
          </Card>
        )}
        {base && (
          <Differences
            name={name}
            left={base}
            right={number}
            against={isAgainstCurrent ? "current" : "previous"}
            hasChoice={!isCurrent && previous !== undefined && previous !== current}
          />
        )}
      </div>
    </div>
  );
}

interface VersionItemProps {
  version: PipelineVersion;
  isCurrent: boolean;
  isShown: boolean;
}

function VersionItem({ version, isCurrent, isShown }: VersionItemProps) {
  const { number, createTime, author, commit, isDirty, project } = version;
  return (
    <li>
      <span class="row">
        <a
          class={`name ${styles.version}`}
          href={withQuery({ version: number })}
          aria-current={isShown || undefined}
        >
          Version {number}
        </a>
        {isCurrent && <Tag tone="accent">current</Tag>}
        {version.isRolledBack && <Tag tone="warning">rolled back</Tag>}
      </span>
      <span class={styles.commit}>
        <Commit commit={commit} dirty={isDirty} repository={project} />
      </span>
      <p class="muted small truncate">
        <Time time={createTime} />
        {author?.name && ` by ${author.name}`}
      </p>
    </li>
  );
}

interface DifferencesProps {
  name: string;
  left: number;
  right: number;
  against: (typeof BASES)[number][0];
  hasChoice: boolean;
}

function Differences({ name, left, right, against, hasChoice }: DifferencesProps) {
  const diff = useVersionDiff(name, left, right);
  return (
    <>
      <Card
        title={`Changes from version ${left} to ${right}`}
        actions={
          hasChoice && (
            <>
              <span class="muted small">Compare with</span>
              <Segmented
                label="Compare with"
                options={BASES}
                value={against}
                onChange={(value) => updateQuery({ against: value })}
              />
            </>
          )
        }
      >
        <Loaded query={diff}>{({ changes }) => <VersionChanges changes={changes} />}</Loaded>
      </Card>
      {diff.data?.files?.map(({ name: path, textDiff, difference }) => {
        const { left, right } = difference ?? {};
        let change = "changed";
        if ((left === undefined) !== (right === undefined)) change = left ? "removed" : "added";
        return (
          <Card key={path} icon={FileDiff} title={path} note={change} flush>
            {textDiff && <TextDiff hunks={textDiff} />}
          </Card>
        );
      })}
    </>
  );
}
