import { CircleAlert, type LucideIcon, OctagonAlert, ServerOff } from "lucide-preact";
import type { AttentionKind } from "@/api/schema";
import { STATE_ICONS } from "@/components/Status";
import type { Tone } from "@/lib/states";

interface Presentation {
  icon: LucideIcon;
  tone: Tone;
  /** Completes a sentence that starts with the run or the pipeline. */
  predicate: string;
  action: string;
}

export const ATTENTION_KINDS: Record<AttentionKind, Presentation> = {
  ATTENTION_KIND_APPROVAL: {
    icon: STATE_ICONS.approval,
    tone: "warning",
    predicate: "needs approval",
    action: "Review",
  },
  ATTENTION_KIND_FAILURE: {
    icon: STATE_ICONS.failed,
    tone: "danger",
    predicate: "failed",
    action: "Inspect",
  },
  ATTENTION_KIND_LATE: {
    icon: STATE_ICONS.late,
    tone: "warning",
    predicate: "is late",
    action: "Inspect",
  },
  ATTENTION_KIND_INTERRUPTED: {
    icon: STATE_ICONS.interrupted,
    tone: "warning",
    predicate: "was interrupted",
    action: "Inspect",
  },
  ATTENTION_KIND_BLOCKED: {
    icon: OctagonAlert,
    tone: "danger",
    predicate: "cannot start its runs",
    action: "Inspect",
  },
  ATTENTION_KIND_NO_WORKER: {
    icon: ServerOff,
    tone: "warning",
    predicate: "has no suitable worker",
    action: "Inspect",
  },
  ATTENTION_KIND_NOT_CURRENT: {
    icon: STATE_ICONS.missing,
    tone: "warning",
    predicate: "is not current",
    action: "Inspect",
  },
  ATTENTION_KIND_UNSPECIFIED: {
    icon: CircleAlert,
    tone: "neutral",
    predicate: "needs attention",
    action: "Inspect",
  },
};
