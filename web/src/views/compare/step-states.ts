import type { Difference, StepDifference } from "@/api/schema";
import type { Side } from "./sides";
import type { Values } from "./values";

export const isState = ({ subject }: Difference) => subject === "state";

/** The states of a step, unless they are equal. A run that lacks the step has none. */
export function statesOf({ differences }: StepDifference): Values | undefined {
  const states = differences?.find(isState);
  return states && [states.left, states.right];
}

export function hasStep(step: StepDifference, side: Side): boolean {
  const states = statesOf(step);
  return !states || states[side] !== undefined;
}

/** A call or a streamed item can have another number in each run. */
export const pathIn = (step: StepDifference, side: Side) => [step.leftPath, step.path][side];
