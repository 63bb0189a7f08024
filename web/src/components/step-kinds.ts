import {
  Box,
  Braces,
  CircleDotDashed,
  GitBranch,
  Hourglass,
  Layers,
  type LucideIcon,
  NotebookText,
  Repeat,
  Terminal,
  UserCheck,
  Workflow,
} from "lucide-preact";
import type { StepKind } from "@/api/schema";

export const STEP_KINDS: Record<StepKind, { label: string; icon: LucideIcon }> = {
  STEP_KIND_UNSPECIFIED: { label: "step", icon: Box },
  STEP_KIND_COMMAND: { label: "command", icon: Terminal },
  STEP_KIND_PYTHON: { label: "Python function", icon: Braces },
  STEP_KIND_NOTEBOOK: { label: "notebook", icon: NotebookText },
  STEP_KIND_APPROVAL: { label: "approval", icon: UserCheck },
  STEP_KIND_WAIT: { label: "wait", icon: Hourglass },
  STEP_KIND_RUN: { label: "pipeline run", icon: Workflow },
  STEP_KIND_STUB: { label: "stub", icon: CircleDotDashed },
  STEP_KIND_MAP: { label: "map", icon: Layers },
  STEP_KIND_LOOP: { label: "loop", icon: Repeat },
  STEP_KIND_GROUP: { label: "group", icon: Box },
  STEP_KIND_FRAME: { label: "branch", icon: GitBranch },
  STEP_KIND_CALLS: { label: "awaited calls", icon: Layers },
};

/** Whether a composite has any number of frames, which can run at the same time. */
export const fansOut = (kind?: StepKind) => kind === "STEP_KIND_MAP" || kind === "STEP_KIND_CALLS";

/** What the frames of a composite are called. */
export const frameNoun = (kind?: StepKind) => (kind === "STEP_KIND_CALLS" ? "call" : "item");
