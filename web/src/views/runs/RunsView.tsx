import { Page } from "@/components/Page";
import { RunList } from "./RunList";

export function RunsView() {
  return (
    <Page title="Runs">
      <RunList />
    </Page>
  );
}
