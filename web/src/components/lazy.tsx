import type { ComponentType } from "preact";
import { useEffect, useState } from "preact/hooks";
import { Button } from "./Button";
import { Loading, Notice } from "./Feedback";

/** A component whose code is loaded when it is first rendered. */
export function lazy<Props extends object>(load: () => Promise<ComponentType<Props>>) {
  let Component: ComponentType<Props> | undefined;
  return function Lazy(props: Props) {
    const [outcome, setOutcome] = useState<"loaded" | "failed">();
    useEffect(() => {
      const onLoad = (loaded: ComponentType<Props>) => {
        Component = loaded;
        setOutcome("loaded");
      };
      load().then(onLoad, () => setOutcome("failed"));
    }, []);
    if (Component) return <Component {...props} />;
    if (outcome !== "failed") return <Loading />;
    // Browsers do not repeat a failed import.
    return (
      <Notice tone="warning">
        <div class="row">
          This part of the page could not be loaded. The server was unreachable, or has been
          upgraded.
          <Button small onClick={() => location.reload()}>
            Reload
          </Button>
        </div>
      </Notice>
    );
  };
}
