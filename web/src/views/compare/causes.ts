// How the causes of a difference are worded and grouped.

import type { Cause, CauseKind } from "@/api/schema";

export const GROUPS = [
  "Arguments",
  "Upstream",
  "Definition",
  "Files",
  "Packages",
  "Environment",
  "Remarks",
] as const;
type Group = (typeof GROUPS)[number];

const GROUP_OF_KIND: Record<CauseKind, Group> = {
  CAUSE_KIND_UNSPECIFIED: "Remarks",
  CAUSE_KIND_DEFINITION: "Definition",
  CAUSE_KIND_PARAMETER: "Arguments",
  CAUSE_KIND_PARAMETER_FILE: "Files",
  CAUSE_KIND_UPSTREAM: "Upstream",
  CAUSE_KIND_PROJECT_FILE: "Files",
  CAUSE_KIND_CREDENTIAL_FILE: "Files",
  CAUSE_KIND_ARTIFACT: "Files",
  CAUSE_KIND_EXTERNAL_FILE: "Files",
  CAUSE_KIND_PROGRAM: "Environment",
  CAUSE_KIND_PACKAGE: "Packages",
  CAUSE_KIND_PYTHON: "Environment",
  CAUSE_KIND_SYSTEM: "Environment",
  CAUSE_KIND_IMAGE: "Environment",
  CAUSE_KIND_VARIABLE: "Environment",
  CAUSE_KIND_SECRET: "Environment",
  CAUSE_KIND_WORKER: "Environment",
  CAUSE_KIND_COMMIT: "Environment",
  CAUSE_KIND_NETWORK: "Remarks",
  CAUSE_KIND_NOT_COMPARABLE: "Remarks",
  CAUSE_KIND_NOT_DETERMINISTIC: "Remarks",
  CAUSE_KIND_EARLIER_STEP: "Remarks",
};

export const groupOf = ({ kind = "CAUSE_KIND_UNSPECIFIED" }: Cause) => GROUP_OF_KIND[kind];

/** The subject of a remark is a whole sentence. */
export const isRemark = (cause: Cause) => groupOf(cause) === "Remarks";

export const isRelated = ({ relevance }: Cause) => relevance !== "RELEVANCE_UNRELATED";

export const isCertain = ({ relevance }: Cause) => relevance === "RELEVANCE_INPUT";

/** `file` and `clean.py` for the subject `file clean.py`. Some subjects have no name. */
export function splitSubject({ name = "", difference }: Cause): { noun: string; name?: string } {
  const subject = difference?.subject ?? name;
  const hasName = name !== "" && subject.endsWith(` ${name}`);
  return hasName ? { noun: subject.slice(0, -name.length - 1), name } : { noun: subject };
}

export function verbOf({ difference: { left, right } = {} }: Cause): string {
  if (left === undefined && right !== undefined) return "was added";
  if (right === undefined && left !== undefined) return "was removed";
  return "changed";
}
