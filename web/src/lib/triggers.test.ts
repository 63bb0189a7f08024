import { expect, test } from "@playwright/test";
import { describeCron, describeTriggers } from "./triggers";

test("common schedules are worded", () => {
  const cases = {
    "* * * * *": "every minute",
    "*/15 * * * *": "every 15 minutes",
    "5 * * * *": "every hour at :05",
    "0 */6 * * *": "every 6 hours",
    "30 6,18 * * *": "daily at 06:30 and 18:30",
    "0 9 * * 1-5": "weekdays at 09:00",
    "0 9 * * mon,7": "Mondays and Sundays at 09:00",
    "0 0 1 * *": "monthly on day 1 at 00:00",
  };
  for (const [cron, text] of Object.entries(cases)) expect(describeCron(cron)).toBe(text);
});

test("other schedules are quoted", () => {
  for (const cron of ["*/7 * * * *", "0 0 1 1 *", "0 0 1 * 1", "0 9-17 * * *", "* * * * 1"]) {
    expect(describeCron(cron)).toBe(`on the schedule ${cron}`);
  }
});

test("all triggers of a pipeline are listed", () => {
  expect(describeTriggers({})).toBe("Manual");
  expect(describeTriggers({ cron: "0 3 * * *", timeZone: "UTC", upstream: ["a", "b"] })).toBe(
    "Daily at 03:00 (UTC), after a and b succeed",
  );
});
