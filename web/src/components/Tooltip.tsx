// Unlike `title`, these tooltips have no delay, and also appear on focus.

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import styles from "./Tooltip.module.css";

const MARGIN = 8;

/** The element to appear below. `x` is a position in the window, by default the element's centre. */
export interface Anchor {
  element: Element;
  x?: number;
}

interface TooltipProps {
  id?: string;
  anchor: Anchor;
  onDismiss: () => void;
  children: ComponentChildren;
}

/** Its position is fixed, since a table would clip it. */
export function Tooltip({ id, anchor, onDismiss, children }: TooltipProps) {
  const ref = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    const place = () => ref.current && placeAt(ref.current, anchor);
    const controller = new AbortController();
    const options = { capture: true, signal: controller.signal };
    addEventListener("scroll", place, options);
    addEventListener("keydown", ({ key }) => key === "Escape" && onDismiss(), options);
    place();
    return () => controller.abort();
  });
  return (
    <div ref={ref} id={id} role="tooltip" class={styles.tooltip}>
      {children}
    </div>
  );
}

function placeAt(tooltip: HTMLElement, { element, x }: Anchor) {
  const { left, right, top, bottom } = element.getBoundingClientRect();
  const { offsetWidth: width, offsetHeight: height } = tooltip;
  const { clientWidth, clientHeight } = document.documentElement;
  const centred = (x ?? (left + right) / 2) - width / 2;
  const fitsBelow = bottom + height + 2 * MARGIN <= clientHeight;
  tooltip.style.left = `${Math.max(MARGIN, Math.min(centred, clientWidth - width - MARGIN))}px`;
  tooltip.style.top = `${fitsBelow ? bottom + MARGIN : top - MARGIN - height}px`;
}

/** The attributes of an element inside `Tooltips`. The lines are also its accessible name. */
export function tooltip(...lines: (string | false | undefined)[]) {
  const shown = lines.filter(Boolean);
  return { "aria-label": shown.join(", "), "data-tooltip": shown.join("\n") };
}

/** Shows the text tooltip of the descendant that is hovered or focused. */
export function Tooltips({ children }: { children: ComponentChildren }) {
  const [element, setElement] = useState<HTMLElement | null>(null);
  const show = ({ target }: Event) =>
    setElement(target instanceof Element ? target.closest<HTMLElement>("[data-tooltip]") : null);
  const hide = () => setElement(null);
  return (
    <div onPointerOver={show} onFocusIn={show} onPointerLeave={hide} onFocusOut={hide}>
      {children}
      {element?.isConnected && (
        <Tooltip anchor={{ element }} onDismiss={hide}>
          <p class={styles.lines}>{element.dataset.tooltip}</p>
        </Tooltip>
      )}
    </div>
  );
}
