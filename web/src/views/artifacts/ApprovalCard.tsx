import type { ApprovalPrompt } from "@/api/schema";
/** Owner: artifacts. The question, the shown artifacts, and the buttons. */
export function ApprovalCard(_props: { runId: string; path: string; prompt?: ApprovalPrompt }) {
  return null;
}
