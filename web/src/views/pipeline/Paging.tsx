import { ChevronLeft, ChevronRight } from "lucide-preact";
import { Button } from "@/components/Button";
import { useRoute, withQuery } from "@/lib/router";
import { useRunPage } from "./queries";

/** The URLs of the adjacent pages, if they exist. */
interface Links {
  older?: string;
  newer?: string;
}

export function Paging({ older, newer }: Links) {
  if (!older && !newer) return null;
  return (
    <>
      <Button small icon={ChevronLeft} label="Older" href={older} disabled={!older} />
      <Button small icon={ChevronRight} label="Newer" href={newer} disabled={!newer} />
    </>
  );
}

/** The page of runs that the URL selects. Tokens only lead to older runs, so it lists them all. */
export function usePagedRuns(pipeline: string) {
  const tokens = useRoute().query.pages?.split(" ") ?? [];
  const page = useRunPage(pipeline, tokens.at(-1));
  const olderToken = page.data?.olderToken;
  const link = (pages: string[]) => withQuery({ pages: [...new Set(pages)].join(" ") });
  const links: Links = {
    older: olderToken ? link([...tokens, olderToken]) : undefined,
    newer: tokens.length > 0 ? link(tokens.slice(0, -1)) : undefined,
  };
  return { page, links };
}
