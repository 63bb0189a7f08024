import { FileArchive, Folder, LogOut, Moon, Search, Server, Sun, User } from "lucide-preact";
import { useEffect, useState } from "preact/hooks";
import type { GetSessionResponse } from "@/api/schema";
import { signOut } from "@/api/sso";
import { getToken } from "@/api/token";
import { Button } from "@/components/Button";
import { Meta } from "@/components/Page";
import { classes } from "@/lib/classes";
import { urls, useRoute } from "@/lib/router";
import { setTheme, useTheme } from "@/lib/theme";
import { JumpDialog } from "./JumpDialog";
import { NamespaceSwitcher } from "./NamespaceSwitcher";
import styles from "./TopBar.module.css";

const SOURCES = {
  RUN_SOURCE_UNSPECIFIED: { icon: Folder, label: "Source" },
  RUN_SOURCE_DIRECTORY: { icon: Folder, label: "Directory" },
  RUN_SOURCE_BUNDLE: { icon: FileArchive, label: "Exported file" },
  RUN_SOURCE_CLUSTER: { icon: Server, label: "Cluster" },
};
const JUMP_SHORTCUT = navigator.userAgent.includes("Mac") ? "⌘K" : "Ctrl K";

export function TopBar({ session, onSkip }: { session?: GetSessionResponse; onSkip: () => void }) {
  const [view = ""] = useRoute().segments;
  const [isJumping, setJumping] = useState(false);
  const otherTheme = useTheme() === "dark" ? "light" : "dark";

  useEffect(() => {
    const onKeyDown = (event: KeyboardEvent) => {
      const isTyping = event.target instanceof Element && event.target.matches("input, textarea");
      const isSearch = event.key === "/" && !isTyping;
      const isJump = event.key === "k" && (event.ctrlKey || event.metaKey);
      if (!isSearch && !isJump) return;
      event.preventDefault();
      const search = document.querySelector<HTMLElement>("main input[type=search]");
      if (isSearch && search) search.focus();
      else setJumping(true);
    };
    addEventListener("keydown", onKeyDown);
    return () => removeEventListener("keydown", onKeyDown);
  }, []);

  const link = (label: string, href: string, views: string[]) => (
    <a href={href} aria-current={views.includes(view) ? "page" : undefined}>
      {label}
    </a>
  );
  return (
    <header class={styles.bar}>
      <button type="button" class={styles.skip} onClick={onSkip}>
        Skip to content
      </button>
      <a class={styles.brand} href={urls.home()} aria-label="Dagmar" title={session?.version}>
        <img src="./favicon.svg" alt="" width={26} height={26} />
        <span class="wide-only">Dagmar</span>
      </a>
      {session && <NamespaceSwitcher current={session.namespace} />}
      {session && (
        <nav class={styles.links} aria-label="Main">
          {link("Home", urls.home(), ["", "pipeline"])}
          {link("Runs", urls.runs(), ["runs", "run", "compare", "lineage"])}
          {session.source === "RUN_SOURCE_CLUSTER" && link("Cluster", urls.cluster(), ["cluster"])}
        </nav>
      )}
      <div class={styles.end}>
        {session && (
          <>
            <span class={styles.session}>
              {session.location && (
                <Meta {...SOURCES[session.source ?? "RUN_SOURCE_UNSPECIFIED"]}>
                  {session.location}
                </Meta>
              )}
              {session.role && (
                <Meta icon={User} label="Signed in as">
                  {session.name} ({session.role})
                </Meta>
              )}
            </span>
            <button
              type="button"
              class={styles.jump}
              aria-label="Go to a run or a pipeline"
              onClick={() => setJumping(true)}
            >
              <Search aria-hidden />
              <span class={classes("wide-only", styles.jumpText)}>
                Go to <kbd>{JUMP_SHORTCUT}</kbd>
              </span>
            </button>
          </>
        )}
        <Button
          variant="quiet"
          icon={otherTheme === "dark" ? Moon : Sun}
          label={`Use the ${otherTheme} theme`}
          onClick={() => setTheme(otherTheme)}
        />
        {session?.isCoordinator && getToken() && (
          <Button variant="quiet" icon={LogOut} label="Sign out" onClick={signOut} />
        )}
      </div>
      {session && isJumping && <JumpDialog onClose={() => setJumping(false)} />}
    </header>
  );
}
