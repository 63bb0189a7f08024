import { useState } from "preact/hooks";
import { Button } from "@/components/Button";
import { Loaded } from "@/components/Feedback";
import { type StoredFile, useInlineUrl } from "../content";
import { Unreadable } from "./NoPreview";
import styles from "./Preview.module.css";

export const ImagePreview = (file: StoredFile) => (
  <div class={styles.stage}>
    <ArtifactImage file={file} alt={file.artifact.path ?? ""} />
  </div>
);

export function ArtifactImage({ file, alt }: { file: StoredFile; alt: string }) {
  const { url, renew } = useInlineUrl(file);
  const [hasFailed, setFailed] = useState(false);
  const retry = () => {
    renew();
    setFailed(false);
  };
  if (hasFailed) {
    return (
      <Unreadable>
        The image is damaged, or the connection was lost.{" "}
        <Button small onClick={retry}>
          Try again
        </Button>
      </Unreadable>
    );
  }
  return (
    <Loaded query={url}>
      {(src) => <img class={styles.image} src={src} alt={alt} onError={() => setFailed(true)} />}
    </Loaded>
  );
}
