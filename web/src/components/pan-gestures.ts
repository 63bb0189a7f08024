import { useRef } from "preact/hooks";
import type { Point } from "@/lib/viewport";

/** A press that moves less than this is a click. */
const DRAG_THRESHOLD = 4;
const WHEEL_ZOOM_RATE = 0.01;
/** A notch of a mouse wheel reports a far larger distance than a pinch on a touchpad. */
const MAX_WHEEL_DELTA = 25;

interface Actions {
  panBy(distance: Point): void;
  /** `around` is relative to the element with the handlers. */
  zoomBy(factor: number, around: Point): void;
}

type On<E extends Event> = E & { currentTarget: HTMLElement };

function positionOf({ clientX, clientY, currentTarget }: On<MouseEvent>): Point {
  const { left, top } = currentTarget.getBoundingClientRect();
  return { x: clientX - left, y: clientY - top };
}

const distance = (a: Point, b: Point) => Math.hypot(a.x - b.x, a.y - b.y);

/** Event handlers for dragging, pinching and the wheel. A plain vertical wheel is left to the page. */
export function usePanGestures({ panBy, zoomBy }: Actions) {
  const pointers = useRef(new Map<number, Point>()).current;
  const release = (event: PointerEvent) => void pointers.delete(event.pointerId);
  return {
    onPointerDown(event: On<PointerEvent>) {
      if (event.isPrimary) pointers.clear();
      if (event.button === 0) pointers.set(event.pointerId, positionOf(event));
    },
    onPointerMove(event: On<PointerEvent>) {
      const { pointerId, currentTarget } = event;
      const from = pointers.get(pointerId);
      if (!from || !event.buttons) return;
      const to = positionOf(event);
      if (!currentTarget.hasPointerCapture(pointerId)) {
        if (distance(from, to) < DRAG_THRESHOLD) return;
        // This also keeps the end of the drag from clicking a link.
        currentTarget.setPointerCapture(pointerId);
      }
      pointers.set(pointerId, to);
      const other = [...pointers.values()].find((point) => point !== to);
      if (other) zoomBy(distance(to, other) / (distance(from, other) || 1), other);
      else panBy({ x: to.x - from.x, y: to.y - from.y });
    },
    onPointerUp: release,
    onPointerCancel: release,
    onDragStart: (event: Event) => event.preventDefault(),
    onWheel(event: On<WheelEvent>) {
      const { deltaX, deltaY } = event;
      if (event.ctrlKey || event.metaKey) {
        const delta = Math.sign(deltaY) * Math.min(Math.abs(deltaY), MAX_WHEEL_DELTA);
        zoomBy(Math.exp(-delta * WHEEL_ZOOM_RATE), positionOf(event));
      } else if (Math.abs(deltaX) > Math.abs(deltaY)) panBy({ x: -deltaX, y: 0 });
      else return;
      event.preventDefault();
    },
  };
}
