import { Box, FileWarning } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { ApiError } from "@/api/client";
import type { Loadable } from "@/api/queries";
import { EmptyState, Loaded } from "@/components/Feedback";
import { capitalize } from "@/lib/format";

export const BinaryFile = () => (
  <EmptyState icon={Box} title="Binary file">
    There is no preview for this format. Download the file to open it.
  </EmptyState>
);

export const Unreadable = ({ children }: { children: ComponentChildren }) => (
  <EmptyState icon={FileWarning} title="This file cannot be previewed">
    {children}
  </EmptyState>
);

interface ParsedProps<T> {
  query: Loadable<T>;
  children: (data: T) => ComponentChildren;
}

/** Like `Loaded`, but a file that cannot be parsed is not presented as a failure of the service. */
export function Parsed<T>({ query, children }: ParsedProps<T>) {
  const { error } = query;
  if (!error || error instanceof ApiError) return <Loaded query={query}>{children}</Loaded>;
  return <Unreadable>{capitalize(error.message)}.</Unreadable>;
}
