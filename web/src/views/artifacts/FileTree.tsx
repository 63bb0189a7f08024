import { ChevronRight, Ellipsis } from "lucide-preact";
import { useEffect, useState } from "preact/hooks";
import { useLoad } from "@/api/queries";
import type { Artifact } from "@/api/schema";
import { Loaded } from "@/components/Feedback";
import { SearchInput } from "@/components/Form";
import { Card } from "@/components/Page";
import { classes } from "@/lib/classes";
import { formatCount, formatSize, plural } from "@/lib/format";
import { updateQuery, useRoute, withQuery } from "@/lib/router";
import styles from "./FileTree.module.css";
import { isDirectory, isLink } from "./formats";
import { iconOf } from "./icons";
import { type Listing, list, listDirectory, type Scope } from "./listing";
import { isWithin, relativeTo, searchPattern } from "./paths";

const PAGE_SIZE = 100;
/** A tree with at most this many files starts unfolded, and needs no filter. */
const FEW_FILES = 15;

interface TreeState {
  scope: Scope;
  selected?: string;
  isSmall: boolean;
}

interface Props {
  scope: Scope;
  root: Listing;
  selected?: string;
}

/** The query parameter `match` filters the files. */
export function FileTree({ scope, root, selected }: Props) {
  const { match = "" } = useRoute().query;
  const fileCount = root.entries.reduce(
    (sum, entry) => sum + (isDirectory(entry) ? (entry.fileCount ?? 0) : 1),
    0,
  );
  const tree = { scope, selected, isSmall: fileCount <= FEW_FILES };
  return (
    <Card title="Files" note={`${formatCount(fileCount)}${root.isPartial ? "+" : ""}`} flush>
      {(match || !tree.isSmall) && (
        <div class={styles.filter}>
          <SearchInput
            label="Filter files"
            value={match}
            onChange={(text) => updateQuery({ match: text })}
          />
        </div>
      )}
      <nav class={styles.tree} aria-label="Artifacts" onKeyDown={moveFocus}>
        {match ? <Matches tree={tree} text={match} /> : <Entries tree={tree} listing={root} />}
      </nav>
    </Card>
  );
}

function moveFocus(event: KeyboardEvent & { currentTarget: HTMLElement }) {
  const distance = { ArrowUp: -1, ArrowDown: 1 }[event.key];
  if (!distance) return;
  event.preventDefault();
  const rows = [...event.currentTarget.querySelectorAll<HTMLElement>("a, button")];
  rows[rows.indexOf(event.target as HTMLElement) + distance]?.focus();
}

function Matches({ tree, text }: { tree: TreeState; text: string }) {
  const request = { selector: { ...tree.scope, path: searchPattern(text) }, recursive: true };
  const matches = useLoad(["matching artifacts", request], (signal) => list(request, signal), {
    keepPrevious: true,
  });
  return (
    <Loaded query={matches}>
      {(listing) => <Entries key={text} tree={tree} listing={listing} empty="No file matches." />}
    </Loaded>
  );
}

interface EntriesProps {
  tree: TreeState;
  listing: Listing;
  empty?: string;
}

function Entries({ tree, listing: { path, entries, isPartial }, empty = "Empty" }: EntriesProps) {
  const [limit, setLimit] = useState(PAGE_SIZE);
  const hasMore = limit < entries.length;
  return (
    <ul>
      {entries.slice(0, limit).map((entry) => {
        const Row = isDirectory(entry) ? DirectoryRow : FileRow;
        return <Row key={entry.rawPath ?? entry.path} tree={tree} parent={path} entry={entry} />;
      })}
      {entries.length === 0 && <li class={styles.remark}>{empty}</li>}
      {hasMore && (
        <li>
          <button
            type="button"
            class={classes(styles.row, styles.more)}
            onClick={() => setLimit(2 * limit)}
          >
            <Ellipsis aria-hidden />
            Show more
          </button>
        </li>
      )}
      {!hasMore && isPartial && (
        <li class={styles.remark}>
          These are the first {formatCount(entries.length)}. Use the filter to find others.
        </li>
      )}
    </ul>
  );
}

interface RowProps {
  tree: TreeState;
  /** The path of the directory that lists the entry. */
  parent: string;
  entry: Artifact;
}

function DirectoryRow({ tree, parent, entry }: RowProps) {
  const { path = "", fileCount = 0, size = 0 } = entry;
  const hasSelection = isWithin(path, tree.selected ?? "");
  const [isOpen, setOpen] = useState(tree.isSmall || hasSelection);
  useEffect(() => {
    if (hasSelection) setOpen(true);
  }, [hasSelection]);
  // The entry has the directory's size, so the listing is repeated only if that changes.
  const content = useLoad(
    ["artifact directory", tree.scope, entry],
    (signal) => listDirectory(tree.scope, entry, signal),
    { enabled: isOpen, keepPrevious: true },
  );
  const name = relativeTo(parent, content.data?.path ?? path);
  return (
    <li>
      <button
        type="button"
        class={styles.row}
        title={`${name} (${formatSize(size)})`}
        aria-expanded={isOpen}
        onClick={() => setOpen(!isOpen)}
      >
        <ChevronRight aria-hidden />
        <span class="truncate">{name}</span> <small>{plural(fileCount, "file")}</small>
      </button>
      {isOpen && (
        <Loaded query={content}>{(listing) => <Entries tree={tree} listing={listing} />}</Loaded>
      )}
    </li>
  );
}

function FileRow({ tree, parent, entry }: RowProps) {
  const { path = "" } = entry;
  const Icon = iconOf(entry);
  return (
    <li>
      <a
        class={styles.row}
        href={withQuery({ file: path })}
        title={path}
        aria-current={path === tree.selected || undefined}
      >
        <Icon aria-hidden />
        <span class="truncate">{relativeTo(parent, path)}</span> <small>{describe(entry)}</small>
      </a>
    </li>
  );
}

function describe(entry: Artifact): string {
  if (isLink(entry)) return "link";
  return entry.hashOnly ? "hash only" : formatSize(entry.size ?? 0);
}
