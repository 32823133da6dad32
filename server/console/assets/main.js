// Entry point for the web console.
//
// The console is plain ES modules with no build step, embedded in the server binary by
// server/src/api/http/console.rs (list new files there). Every link is a full page load, and the
// URL path selects overview.js, service/page.js, map.js or cluster.js.
//
// Pages get their data from a server-sent event stream (stream.js) or by polling (polled.js). Both
// call `redraw()`, which rebuilds the page's virtual DOM and patches the document (dom.js). Writes
// are defined in actions.js, confirmed in dialog.js and applied by change.js.
//
// tests/system/web/run checks the JSDoc types against the OpenAPI spec and runs the browser tests.

import { ROOT } from './api.js';
import { drawDialog } from './dialog.js';
import { patch } from './dom.js';
import { frame } from './frame.js';
import { startDrawing } from './redraw.js';
import { session } from './session.js';

/** Loads only the modules that the current page needs. */
async function selectPage() {
  const [, section, name] = location.pathname.slice(ROOT.length).split('/');
  if (section === 'services' && name)
    return (await import('./service/page.js')).servicePage(decodeURIComponent(name));
  if (section === 'map') return (await import('./map.js')).mapPage();
  if (section === 'cluster') return (await import('./cluster.js')).clusterPage();
  return (await import('./overview.js')).overviewPage();
}

const page = await selectPage();
const root = /** @type {HTMLElement} */ (document.getElementById('page'));

startDrawing(() => {
  document.title = `${page.title} · ${session.value?.cluster_name || 'Trimtab'}`;
  patch(root, frame(page));
  drawDialog();
});

addEventListener('keydown', (event) => {
  const search = /** @type {HTMLElement | null} */ (document.querySelector('input[type=search]'));
  if (event.key !== '/' || !search || event.target instanceof HTMLInputElement) return;
  event.preventDefault();
  search.focus();
});
