import { Play } from "lucide-preact";
import { EmptyState } from "@/components/Feedback";

export const NoRuns = ({ name }: { name: string }) => (
  <EmptyState icon={Play} title="No runs yet">
    The runs of {name} will appear here.
  </EmptyState>
);
