// What starts a deployed pipeline, in words.

import type { PipelineSummary } from "@/api/schema";
import { capitalize } from "./format";

const WEEKDAYS = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

export const formatList = (items: string[]) => new Intl.ListFormat("en-GB").format(items);

const isNumber = (field: string) => /^\d+$/.test(field);
const twoDigits = (field: string) => field.padStart(2, "0");

/** The N of a field that matches every Nth value, if the gaps are equal across its whole cycle. */
function intervalOf(field: string, cycle: number): number | undefined {
  const interval = field === "*" ? 1 : Number(/^\*\/(\d+)$/.exec(field)?.[1]);
  return cycle % interval === 0 ? interval : undefined;
}

const every = (interval: number, unit: string) =>
  interval === 1 ? `every ${unit}` : `every ${interval} ${unit}s`;

function describeDays(day: string, weekday: string): string | undefined {
  if (weekday === "*") {
    if (day === "*") return "daily";
    return isNumber(day) ? `monthly on day ${day}` : undefined;
  }
  if (day !== "*") return undefined;
  if (/^(1-5|mon-fri)$/i.test(weekday)) return "weekdays";
  const names = weekday.split(",").map((field) => {
    if (isNumber(field)) return WEEKDAYS[Number(field) % 7];
    return WEEKDAYS.find((name) => name.slice(0, 3).toLowerCase() === field.toLowerCase());
  });
  return names.includes(undefined) ? undefined : formatList(names.map((name) => `${name}s`));
}

/** `daily at 03:00`. Unusual expressions are quoted, because a sentence would be no clearer. */
export function describeCron(cron: string): string {
  const [minute = "", hour = "", day = "", month, weekday = ""] = cron.trim().split(/\s+/);
  const days = month === "*" ? describeDays(day, weekday) : undefined;
  const hours = hour.split(",");
  if (days && isNumber(minute) && hours.every(isNumber)) {
    return `${days} at ${formatList(hours.map((it) => `${twoDigits(it)}:${twoDigits(minute)}`))}`;
  }
  if (days === "daily") {
    const [minuteInterval, hourInterval] = [intervalOf(minute, 60), intervalOf(hour, 24)];
    if (minuteInterval && hourInterval === 1) return every(minuteInterval, "minute");
    if (hourInterval && isNumber(minute)) {
      return every(hourInterval, "hour") + (Number(minute) ? ` at :${twoDigits(minute)}` : "");
    }
  }
  return `on the schedule ${cron}`;
}

/** `Daily at 03:00 (Europe/Oslo), after elt succeeds`, or `Manual`. */
export function describeTriggers(pipeline: PipelineSummary): string {
  const { cron, timeZone, upstream = [], objects } = pipeline;
  const conditions = [
    cron && describeCron(cron) + (timeZone ? ` (${timeZone})` : ""),
    upstream.length > 0 &&
      `after ${formatList(upstream)} ${upstream.length === 1 ? "succeeds" : "succeed"}`,
    objects && `on new objects in ${objects}`,
  ];
  return capitalize(conditions.filter(Boolean).join(", ") || "manual");
}
