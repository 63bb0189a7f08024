import { useLoad } from "@/api/queries";
import type { Artifact } from "@/api/schema";
import { ErrorNotice } from "@/components/Feedback";
import { Card } from "@/components/Page";
import { Tag } from "@/components/Status";
import { Pager, TableFooter } from "@/components/Table";
import { formatCount } from "@/lib/format";
import { usePage } from "@/lib/paging";
import { ArtifactPreview } from "@/views/artifacts/ArtifactPreview";
import { IMAGE_PATTERN } from "@/views/artifacts/formats";
import { list, MAX_ENTRIES, selectorOf } from "@/views/artifacts/listing";
import styles from "./Compare.module.css";
import { RunLabel } from "./PairTable";
import { joinBy, loadPair, type Pair, phasesOf, type Runs, SIDES } from "./sides";

const PAGE_SIZE = 4;

const isIdentical = ([left, right]: Pair<Artifact>) => left.sha256 === right.sha256;

/** The images that both runs have under the same path; those that differ come first. */
async function loadImagePairs(runs: Runs, signal: AbortSignal) {
  const listings = await loadPair(runs, ({ runId }) =>
    list({ selector: { runId, path: IMAGE_PATTERN }, recursive: true }, signal),
  );
  const pairs = joinBy([listings[0].entries, listings[1].entries], ({ path = "" }) => path)
    .flatMap(({ values: [left, right] }): Pair<Artifact>[] =>
      left && right ? [[left, right]] : [],
    )
    .sort((a, b) => Number(isIdentical(a)) - Number(isIdentical(b)));
  return { pairs, isPartial: listings.some(({ isPartial }) => isPartial) };
}

export function Images({ runs }: { runs: Runs }) {
  const { data, error } = useLoad(["compared images", phasesOf(runs)], (signal) =>
    loadImagePairs(runs, signal),
  );
  const { rows, pager } = usePage("images", data?.pairs ?? [], PAGE_SIZE);
  if (error) return <ErrorNotice error={error} />;
  if (rows.length === 0) return null;
  return (
    <Card title="Images" note={formatCount(pager.total)} flush>
      {rows.map((images) => (
        <ImagePair key={images[0].path} runs={runs} images={images} />
      ))}
      <Pager {...pager} />
      {data?.isPartial && (
        <TableFooter>Only the first {formatCount(MAX_ENTRIES)} images were compared.</TableFooter>
      )}
    </Card>
  );
}

function ImagePair({ runs, images }: { runs: Runs; images: Pair<Artifact> }) {
  const isSame = isIdentical(images);
  return (
    <div class={styles.image}>
      <h3 class={styles.imageName}>
        <code>{images[0].path}</code> {isSame && <Tag tone="success">identical</Tag>}
      </h3>
      {(isSame ? SIDES.slice(1) : SIDES).map((side) => (
        <figure key={side}>
          <figcaption class="muted">
            {isSame ? "Both runs" : <RunLabel runs={runs} side={side} />}
          </figcaption>
          <ArtifactPreview
            selector={selectorOf(runs[side], images[side])}
            artifact={images[side]}
            compact
          />
        </figure>
      ))}
    </div>
  );
}
