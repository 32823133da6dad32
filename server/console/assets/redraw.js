// Schedules rendering when data changes, and every second to update relative times.

/** Longest time that a pointer press can suspend rendering. */
const PRESS_MS = 1000;

let draw = () => {};
let isScheduled = false;
let pressedAt = -Infinity;

/** @param {() => void} drawPage */
export function startDrawing(drawPage) {
  draw = drawPage;
  addEventListener('pointerdown', () => (pressedAt = performance.now()), true);
  for (const type of ['pointerup', 'pointercancel']) addEventListener(type, release, true);
  document.addEventListener('visibilitychange', redraw);
  setInterval(redraw, 1000);
  draw();
}

/** Schedules a render for the next animation frame. Hidden tabs don't render. */
export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  requestAnimationFrame(() => {
    isScheduled = false;
    // Don't move a button in the middle of a click.
    if (performance.now() - pressedAt > PRESS_MS) draw();
  });
}

function release() {
  pressedAt = -Infinity;
  redraw();
}
