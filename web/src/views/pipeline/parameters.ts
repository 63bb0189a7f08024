// The fields of the Run form. Values are text, as in `-p name=value`; the service parses them.

import type { GetPipelineResponse, Parameter, ParameterKind } from "@/api/schema";
import { isShorterThanDay, periodNoun } from "@/lib/partitions";

export type Control =
  | "select"
  | "checkbox"
  | "integer"
  | "number"
  | "date"
  | "datetime"
  | "json"
  | "multiline"
  | "url"
  | "text";

export interface ParameterField {
  name: string;
  control: Control;
  hint: string;
  choices: string[];
  /** The value with which the form opens. */
  initial: string;
  /** The run cannot start unless the form sends a value. */
  isRequired: boolean;
  /** Leaving the field empty lets the service choose the value. */
  isAutomatic: boolean;
}

const CONTROLS: Partial<Record<ParameterKind, Control>> = {
  PARAMETER_KIND_BOOLEAN: "checkbox",
  PARAMETER_KIND_INTEGER: "integer",
  PARAMETER_KIND_NUMBER: "number",
  PARAMETER_KIND_DATE: "date",
  PARAMETER_KIND_DATETIME: "datetime",
  PARAMETER_KIND_LIST: "json",
  PARAMETER_KIND_OBJECT: "json",
  PARAMETER_KIND_FILE: "url",
  PARAMETER_KIND_DIR: "url",
};

/** Numbers are not parsed, which would round large integers. */
const toText = (json: string): string => (json.startsWith('"') ? JSON.parse(json) : json);

function toField(parameter: Parameter, deployment: GetPipelineResponse): ParameterField {
  const { name = "", kind = "PARAMETER_KIND_ANY", choices = [], isBound = false } = parameter;
  const { partitionName, partitionPeriod } = deployment.pipeline ?? {};
  const json = deployment.parameters?.find((it) => it.name === name)?.json ?? parameter.default;
  const hints = [parameter.description];
  let control = choices.length > 0 ? "select" : (CONTROLS[kind] ?? "text");
  let initial = json === undefined || json === "null" ? "" : toText(json);
  let isAutomatic = isBound || json === "null";

  if (name === partitionName) {
    control = isShorterThanDay(partitionPeriod) ? "datetime" : "date";
    hints.push(`Leave it empty for the last complete ${periodNoun(partitionPeriod)}.`);
  } else if (isBound) {
    hints.push("Leave it empty to have it set automatically.");
  } else if (control === "url") {
    // A deployed file is stored in the cluster, and has no URL to show.
    [initial, isAutomatic] = ["", json !== undefined];
    hints.push(
      isAutomatic ? "A bucket URL. Leave it empty for the deployed one." : "A bucket URL.",
    );
  } else if (control === "checkbox") {
    initial ||= "false";
  } else if (control === "text" && initial.includes("\n")) {
    control = "multiline";
  }
  return {
    name,
    control,
    hint: hints.filter(Boolean).join(" "),
    choices: choices.map(toText),
    initial,
    isRequired: json === undefined && !isBound,
    isAutomatic,
  };
}

/** The partition comes first, and then the required parameters. */
export function parameterFields(deployment: GetPipelineResponse): ParameterField[] {
  const rank = ({ name, isRequired }: ParameterField) =>
    name === deployment.pipeline?.partitionName ? 2 : Number(isRequired);
  return (deployment.declaredParameters ?? [])
    .map((parameter) => toField(parameter, deployment))
    .sort((a, b) => rank(b) - rank(a));
}

/** The values to send: those that the user has changed, and those that have no default. */
export function changedValues(fields: ParameterField[], edits: ReadonlyMap<string, string>) {
  return Object.fromEntries(
    fields.flatMap(({ name, initial, isRequired }) => {
      const value = edits.get(name) ?? initial;
      return isRequired || value !== initial ? [[name, value] as const] : [];
    }),
  );
}

/** Separates a time such as `2026-12-01T06:00:00+01:00` from its offset, which may be empty. */
export function splitOffset(time: string): [local: string, offset: string] {
  const [offset = ""] = /(Z|[+-]\d\d:\d\d)$/.exec(time) ?? [];
  return [time.slice(0, time.length - offset.length), offset];
}
