// Decides when the page is drawn: after a change of its data, and each second for ages.

/** A pointer that is held longer does not click. */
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

/** Draws the page before the next frame. A hidden tab has no frames. */
export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  requestAnimationFrame(() => {
    isScheduled = false;
    // A button must not move between the press and the release of a click.
    if (performance.now() - pressedAt > PRESS_MS) draw();
  });
}

function release() {
  pressedAt = -Infinity;
  redraw();
}
