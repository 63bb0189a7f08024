import { Download } from "lucide-preact";
import { useState } from "preact/hooks";
import type { ArtifactSelector } from "@/api/schema";
import { Button } from "@/components/Button";
import { toast } from "@/components/Toasts";
import { download } from "./content";

export function DownloadButton({ selector }: { selector: ArtifactSelector }) {
  const [isBusy, setBusy] = useState(false);
  const start = async () => {
    setBusy(true);
    await download(selector).catch(toast);
    setBusy(false);
  };
  return (
    <Button small icon={Download} busy={isBusy} onClick={start}>
      Download
    </Button>
  );
}
