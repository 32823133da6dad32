// Starts the console: selects the page by the path, and draws it in its frame. Each link loads a new document.

import { ROOT } from './api.js';
import { drawDialog } from './dialog.js';
import { patch } from './dom.js';
import { frame } from './frame.js';
import { startDrawing } from './redraw.js';
import { session } from './session.js';

/** Loads only the modules of this page. */
async function selectPage() {
  const [, section, name] = location.pathname.slice(ROOT.length).split('/');
  if (section === 'services' && name) return (await import('./service/page.js')).servicePage(decodeURIComponent(name));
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
