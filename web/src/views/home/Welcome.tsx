import { inNamespace } from "@/api/namespace";
import { CopyButton } from "@/components/Button";
import { Card } from "@/components/Page";
import styles from "./Welcome.module.css";

function firstSteps(isCluster: boolean) {
  const steps = [
    { purpose: "Create an example pipeline", command: "dagmar init" },
    { purpose: "Run it", command: inNamespace("dagmar run pipeline.yaml") },
  ];
  const deploy = {
    purpose: "Deploy it, to run it on a schedule or from this page",
    command: inNamespace("dagmar deploy pipeline.yaml"),
  };
  return isCluster ? [...steps, deploy] : steps;
}

/** Home before the first run. */
export function Welcome({ isCluster }: { isCluster: boolean }) {
  return (
    <Card>
      <div class={styles.welcome}>
        <div>
          <img src="./favicon.svg" alt="" width={44} height={44} />
          <h2>Welcome to Dagmar</h2>
          <p class="muted">Your pipelines appear here as soon as they run.</p>
        </div>
        <ol class="stack">
          {firstSteps(isCluster).map(({ purpose, command }) => (
            <li key={command} class="small">
              {purpose}
              <div class={styles.command}>
                <code>{command}</code>
                <CopyButton text={command} label={`Copy ${command}`} />
              </div>
            </li>
          ))}
        </ol>
      </div>
    </Card>
  );
}
