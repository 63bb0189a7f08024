import type { ComponentChildren } from "preact";
import type { Artifact } from "@/api/schema";
import { ScrollArea } from "@/components/Page";
import { TableFooter } from "@/components/Table";
import { classes } from "@/lib/classes";
import styles from "./Preview.module.css";

interface Props {
  artifact: Artifact;
  isTruncated?: boolean;
  /** Scrolls with the page instead, unless the preview is compact. */
  grows?: boolean;
  children: ComponentChildren;
}

/** Scrolls the content of a file within the height of a preview. */
export function Viewport({ artifact, isTruncated, grows, children }: Props) {
  return (
    <>
      <ScrollArea
        label={`Preview of ${artifact.path}`}
        class={classes(styles.viewport, grows && styles.grows)}
      >
        {children}
      </ScrollArea>
      {isTruncated && <Truncated />}
    </>
  );
}

export const Truncated = () => (
  <TableFooter>Only the start of this file is shown. Download it to see the rest.</TableFooter>
);
