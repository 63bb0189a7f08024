import { CopyButton } from "@/components/Button";
import { Card } from "@/components/Page";
import styles from "./Welcome.module.css";

const FIRST_STEPS = [
  { purpose: "Create an example pipeline", command: "dagmar init" },
  { purpose: "Run it", command: "dagmar run pipeline.yaml" },
];
const DEPLOY = {
  purpose: "Deploy it, to run it on a schedule or from this page",
  command: "dagmar deploy pipeline.yaml",
};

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
          {(isCluster ? [...FIRST_STEPS, DEPLOY] : FIRST_STEPS).map(({ purpose, command }) => (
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
