import type { RunRecord } from "@/api/schema";
import { shortHash } from "@/lib/format";
import { describeValue, visibleValues } from "@/lib/values";
import { joinBy, mapPair, type Pair } from "./sides";
import type { Values } from "./values";

export interface ParameterRow {
  name: string;
  texts: Values;
  differs: boolean;
}

/** Two files can have the same name and size. */
function describeExactly(json: string): string {
  const hash = /"([0-9a-f]{64})"/.exec(json)?.[1];
  return hash ? `${describeValue(json)} ${shortHash(hash)}` : json;
}

/** The initial parameters of both runs; those that differ come first. */
export function joinParameters(records: Pair<RunRecord>): ParameterRow[] {
  const lists = mapPair(records, ({ initialParameters }) => visibleValues(initialParameters));
  return joinBy(lists, ({ name = "" }) => name)
    .map(({ key: name, values }) => {
      const differs = values[0]?.json !== values[1]?.json;
      const describeWith = (describe: (json: string) => string) =>
        mapPair(values, (value) => value?.json && describe(value.json));
      const texts = describeWith(describeValue);
      const isAmbiguous = differs && texts[0] === texts[1];
      return { name, texts: isAmbiguous ? describeWith(describeExactly) : texts, differs };
    })
    .sort((a, b) => Number(b.differs) - Number(a.differs));
}
