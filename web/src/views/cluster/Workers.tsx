import {
  CircleCheck,
  CircleHelp,
  CirclePause,
  CircleX,
  Cpu,
  SearchX,
  TriangleAlert,
  Unplug,
} from "lucide-preact";
import { useAction } from "@/api/actions";
import { type Loadable, useCan, useNamespaces } from "@/api/queries";
import type { ListWorkersResponse, WorkerSummary } from "@/api/schema";
import { Button } from "@/components/Button";
import { EmptyState, Loaded, Message } from "@/components/Feedback";
import { SearchInput, Segmented } from "@/components/Form";
import { Card } from "@/components/Page";
import { Tag } from "@/components/Status";
import { Table, TokenPager } from "@/components/Table";
import { toast } from "@/components/Toasts";
import { classes } from "@/lib/classes";
import {
  capitalize,
  formatCount,
  formatDuration,
  formatRelative,
  parseDuration,
  plural,
} from "@/lib/format";
import { updateQuery, urls, useRoute } from "@/lib/router";
import styles from "./Cluster.module.css";
import { Meter } from "./Meter";
import { formatLabel, formatMeasured, usageOf } from "./resources";

const ENFORCEMENT = {
  ENFORCEMENT_UNSPECIFIED: "none",
  ENFORCEMENT_WATCHDOG: "watchdog",
  ENFORCEMENT_CGROUP_V1: "cgroup v1",
  ENFORCEMENT_CGROUP_V2: "cgroup v2",
};

const HEALTH = {
  WORKER_STATUS_UNSPECIFIED: { label: "unknown", tone: "neutral", icon: CircleHelp },
  WORKER_STATUS_READY: { label: "healthy", tone: "success", icon: CircleCheck },
  WORKER_STATUS_DISCONNECTED: { label: "disconnected", tone: "warning", icon: Unplug },
  WORKER_STATUS_LOST: { label: "lost", tone: "danger", icon: CircleX },
  WORKER_STATUS_UNHEALTHY: { label: "unhealthy", tone: "danger", icon: TriangleAlert },
} as const;
const EXCLUDED = { label: "excluded", tone: "warning", icon: TriangleAlert } as const;

export function Workers({ query }: { query: Loadable<ListWorkersResponse> }) {
  const { workers = [], nextPageToken, totals = {} } = query.data ?? {};
  const { workerCount = 0, unavailableCount = 0 } = totals;
  const filters = workerCount > 0 && <Filters unavailableCount={unavailableCount} />;
  const empty =
    workerCount > 0 ? (
      <EmptyState icon={SearchX} title="No workers match">
        <a href={urls.cluster()}>Show all workers</a>
      </EmptyState>
    ) : (
      <EmptyState icon={Cpu} title="No workers have joined">
        To add one, run <code>dagmar worker --join ADDRESS</code>.
      </EmptyState>
    );
  return (
    <Card title="Workers" actions={filters} flush>
      <Loaded query={query}>
        {() => (workers.length > 0 ? <WorkerTable workers={workers} /> : empty)}
      </Loaded>
      <TokenPager next={nextPageToken} firstLabel="First page" nextLabel="Next page">
        {workers.length} of {plural(workerCount, "worker")}
      </TokenPager>
    </Card>
  );
}

function Filters({ unavailableCount }: { unavailableCount: number }) {
  const { search = "", show = "" } = useRoute().query;
  return (
    <>
      <Segmented
        label="Show"
        options={[
          ["", "All"],
          ["unavailable", `Unavailable (${formatCount(unavailableCount)})`],
        ]}
        value={show}
        onChange={(show) => updateQuery({ show, page: undefined })}
      />
      <div class="row">
        <SearchInput
          label="Search workers"
          placeholder="Name starts with"
          value={search}
          onChange={(search) => updateQuery({ search, page: undefined })}
        />
      </div>
    </>
  );
}

function WorkerTable({ workers }: { workers: WorkerSummary[] }) {
  const hasLabels = workers.some(({ labels }) => labels);
  const hasNamespaces = useNamespaces().length > 1;
  const canDrain = useCan("WorkerAdminService/DrainWorker");
  return (
    <Table label="Workers" stacked>
      <thead>
        <tr>
          <th scope="col">Worker</th>
          <th scope="col">Health</th>
          <th scope="col">Running</th>
          <th scope="col">Reserved</th>
          {hasLabels && <th scope="col">Labels</th>}
          <th scope="col">Limits</th>
          <th scope="col">Version</th>
          <th scope="col">Last contact</th>
          {canDrain && (
            <th scope="col">
              <span class="visually-hidden">Actions</span>
            </th>
          )}
        </tr>
      </thead>
      <tbody>
        {workers.map((worker) => (
          <tr key={worker.workerId} class={styles.worker}>
            <th scope="row">
              <div class="name truncate">{worker.name}</div>
              {hasNamespaces && worker.namespaces && (
                <div class="muted small">only {worker.namespaces.join(", ")}</div>
              )}
            </th>
            <td>
              <Health worker={worker} />
            </td>
            <td class={classes(!worker.leaseCount && "muted wide-only")}>
              {worker.leaseCount ? plural(worker.leaseCount, "step") : "idle"}
              {worker.leaseCount && worker.usage && (
                <div class="muted small">using {formatMeasured(worker.usage)}</div>
              )}
            </td>
            <td class={styles.resources}>
              <div class={styles.meters}>
                {usageOf(worker).map((usage) => (
                  <Meter key={usage.name} usage={usage} />
                ))}
              </div>
            </td>
            {hasLabels && (
              <td>
                {worker.labels && (
                  <div class="row">
                    {worker.labels.map((label) => (
                      <Tag key={label.key}>{formatLabel(label)}</Tag>
                    ))}
                  </div>
                )}
              </td>
            )}
            <td class="muted wide-only">
              {ENFORCEMENT[worker.enforcement ?? "ENFORCEMENT_UNSPECIFIED"]}
            </td>
            <td class="muted wide-only">{worker.binaryVersion}</td>
            <td class="muted wide-only">
              {formatRelative(0, parseDuration(worker.timeSinceContact) ?? 0)}
            </td>
            {canDrain && (
              <td class={styles.action} data-numeric>
                <DrainButton worker={worker} />
              </td>
            )}
          </tr>
        ))}
      </tbody>
    </Table>
  );
}

function Health({ worker }: { worker: WorkerSummary }) {
  const { status = "WORKER_STATUS_UNSPECIFIED", exclusions = [] } = worker;
  const isExcluded = status === "WORKER_STATUS_READY" && exclusions.length > 0;
  const { label, tone, icon } = isExcluded ? EXCLUDED : HEALTH[status];
  const detail = explainHealth(worker);
  return (
    <>
      <Tag tone={tone} icon={icon}>
        {label}
      </Tag>{" "}
      {worker.draining && (
        <Tag tone="warning" icon={CirclePause} title="It gets no new steps">
          {worker.leaseCount ? "draining" : "drained"}
        </Tag>
      )}
      {detail && (
        <p class={styles.detail}>
          <Message text={detail} />
        </p>
      )}
      {exclusions.map(({ namespace, failureCount, latestError }) => (
        <p key={namespace} class={styles.detail}>
          {failureCount} steps of {namespace} failed in a row. The last was {latestError}
        </p>
      ))}
    </>
  );
}

function explainHealth(worker: WorkerSummary): string | undefined {
  const [silence = 0, lostAfter = 0, lifetime] = [
    worker.timeSinceContact,
    worker.lostAfter,
    worker.remainingLifetime,
  ].map(parseDuration);
  if (worker.unhealthyReason) return capitalize(worker.unhealthyReason);
  if (worker.status === "WORKER_STATUS_LOST") return "Its steps were reassigned";
  if (worker.status === "WORKER_STATUS_DISCONNECTED")
    return `Counts as lost in ${formatDuration(lostAfter - silence)}`;
  return lifetime === undefined ? undefined : `Its job ends in ${formatDuration(lifetime)}`;
}

function DrainButton({ worker: { workerId, name, draining } }: { worker: WorkerSummary }) {
  const drain = useAction("WorkerAdminService/DrainWorker", {
    onSuccess: (_, { undrain }) =>
      toast(
        undrain
          ? `${name} accepts steps again`
          : `${name} finishes its steps, and gets no new ones`,
      ),
    onError: toast,
  });
  const verb = draining ? "Undrain" : "Drain";
  return (
    <Button
      small
      label={`${verb} ${name}`}
      busy={drain.isPending}
      onClick={() => drain.run({ workerId, undrain: draining })}
    >
      {verb}
    </Button>
  );
}
