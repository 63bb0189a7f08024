import { Maximize, Minus, Plus } from "lucide-preact";
import { type ComponentChildren, createContext } from "preact";
import { useContext, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { useSize } from "@/lib/hooks";
import * as viewport from "@/lib/viewport";
import { Button } from "./Button";
import styles from "./PanZoom.module.css";
import { usePanGestures } from "./pan-gestures";

const MAX_HEIGHT = 560;
const KEY_STEP = 80;
const ZOOM_STEP = 1.25;

const NearbyArea = createContext<viewport.Rect>({ x: 0, y: 0, width: 0, height: 0 });

/** The part of the content in or near the surrounding `PanZoom`. The rest need not be rendered. */
export const useNearbyArea = () => useContext(NearbyArea);

interface Props {
  label: string;
  /** The size of the content, in which children are positioned absolutely. */
  width: number;
  height: number;
  /** Where to start if the content is too large to fit. Later changes are ignored. */
  start?: viewport.Rect;
  /** Small, quiet buttons beside those for zooming. */
  controls?: ComponentChildren;
  children: ComponentChildren;
}

/** A viewport for a flush `Card` that fits, zooms and pans its content. */
export function PanZoom({ label, width, height, start, controls, children }: Props) {
  const ref = useRef<HTMLDivElement>(null);
  const frame = useSize(ref);
  const content = { width, height };
  const [target] = useState(start);
  // Until the user moves it, the view follows the sizes of the frame and the content.
  const [moved, setMoved] = useState<viewport.View>();
  const opening = viewport.open(content, frame, target);
  const view = moved ?? opening;

  const centre = { x: frame.width / 2, y: frame.height / 2 };
  const panBy = (distance: viewport.Point) =>
    setMoved((current = opening) => viewport.pan(current, distance, content, frame));
  const zoomBy = (factor: number, around = centre) =>
    setMoved((current = opening) => viewport.zoom(current, factor, around, content, frame));
  const fit = () => setMoved(viewport.fit(content, frame));
  const gestures = usePanGestures({ panBy, zoomBy });

  const keys: Record<string, () => void> = {
    ArrowLeft: () => panBy({ x: KEY_STEP, y: 0 }),
    ArrowRight: () => panBy({ x: -KEY_STEP, y: 0 }),
    ArrowUp: () => panBy({ x: 0, y: KEY_STEP }),
    ArrowDown: () => panBy({ x: 0, y: -KEY_STEP }),
    "+": () => zoomBy(ZOOM_STEP),
    "=": () => zoomBy(ZOOM_STEP),
    "-": () => zoomBy(1 / ZOOM_STEP),
    "0": fit,
  };
  const onKeyDown = (event: KeyboardEvent) => {
    const action = keys[event.key];
    if (!action || event.ctrlKey || event.metaKey || event.altKey) return;
    event.preventDefault();
    action();
  };

  const revealFocus = () => {
    const focused = ref.current?.querySelector(":focus-visible")?.getBoundingClientRect();
    const origin = ref.current?.getBoundingClientRect();
    if (!focused || !origin) return;
    focused.x -= origin.x;
    focused.y -= origin.y;
    const distance = viewport.distanceToReveal(focused, frame);
    if (distance.x || distance.y) panBy(distance);
  };

  // biome-ignore lint/correctness/useExhaustiveDependencies: only a change of size displaces content
  useLayoutEffect(() => {
    revealFocus();
    setMoved((current) => current && viewport.settle(current, content, frame));
  }, [width, height, frame.width, frame.height]);

  const nearby = viewport.nearbyArea(view, frame);
  // biome-ignore lint/correctness/useExhaustiveDependencies: compares it by value
  const area = useMemo(() => nearby, Object.values(nearby));
  const scale = viewport.openingScale(content, { width: frame.width, height: MAX_HEIGHT });
  return (
    <div class={styles.panZoom}>
      {/* biome-ignore lint/a11y/useSemanticElements: it is not a group of form controls */}
      <div
        ref={ref}
        class={styles.frame}
        role="group"
        aria-label={label}
        aria-description="The arrow keys move the view, + and - zoom, and 0 shows everything."
        // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard must be able to move it
        tabIndex={0}
        style={{
          height: `${Math.min(Math.ceil(height * scale) + 2 * viewport.MARGIN, MAX_HEIGHT)}px`,
          // A finger scrolls the page unless there is more to see above or below.
          touchAction: height * view.scale > frame.height ? "none" : "pan-y",
        }}
        onKeyDown={onKeyDown}
        onFocusIn={revealFocus}
        {...gestures}
      >
        <div
          class={styles.layer}
          style={{ translate: `${Math.round(view.x)}px ${Math.round(view.y)}px` }}
        >
          <div
            class={styles.content}
            style={{ width: `${width}px`, height: `${height}px`, scale: `${view.scale}` }}
          >
            <NearbyArea.Provider value={area}>{children}</NearbyArea.Provider>
          </div>
        </div>
      </div>
      <div class={styles.controls}>
        {controls}
        <Button variant="quiet" small icon={Minus} label="Zoom out" onClick={keys["-"]} />
        <Button variant="quiet" small icon={Plus} label="Zoom in" onClick={keys["+"]} />
        <Button variant="quiet" small icon={Maximize} label="Fit to view" onClick={fit} />
      </div>
    </div>
  );
}
