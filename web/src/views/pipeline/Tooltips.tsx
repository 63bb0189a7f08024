import type { ComponentChildren } from "preact";
import { useEffect, useState } from "preact/hooks";
import styles from "./Tooltips.module.css";

/** The attributes of an element inside `Tooltips`. The lines are also its accessible name. */
export function tooltip(...lines: (string | false | undefined)[]) {
  const shown = lines.filter(Boolean);
  return { "aria-label": shown.join(", "), "data-tooltip": shown.join("\n") };
}

/** Shows the tooltip of the descendant that is hovered or focused. Unlike `title`, it has no delay. */
export function Tooltips({ children }: { children: ComponentChildren }) {
  const [anchor, setAnchor] = useState<HTMLElement | null>(null);
  const [, setScrollCount] = useState(0);
  const show = ({ target }: Event) =>
    setAnchor(target instanceof Element ? target.closest<HTMLElement>("[data-tooltip]") : null);
  const hide = () => setAnchor(null);
  useEffect(() => {
    if (!anchor) return;
    const controller = new AbortController();
    const options = { capture: true, signal: controller.signal };
    addEventListener("scroll", () => setScrollCount((count) => count + 1), options);
    addEventListener("keydown", ({ key }) => key === "Escape" && setAnchor(null), options);
    return () => controller.abort();
  }, [anchor]);
  return (
    <div onPointerOver={show} onFocusIn={show} onPointerLeave={hide} onFocusOut={hide}>
      {children}
      {anchor?.isConnected && (
        <div class={styles.tooltip} style={placeBeside(anchor)} aria-hidden>
          {anchor.dataset.tooltip}
        </div>
      )}
    </div>
  );
}

/** Shifts the tooltip towards the middle of the window, so that it never leaves it. */
function placeBeside(anchor: HTMLElement) {
  const { left, width, top, bottom } = anchor.getBoundingClientRect();
  const x = left + width / 2;
  const vertical =
    bottom > innerHeight * 0.75 ? { bottom: `${innerHeight - top}px` } : { top: `${bottom}px` };
  return { ...vertical, left: `${x}px`, translate: `${(-100 * x) / innerWidth}%` };
}
