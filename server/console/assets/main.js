// Starts the console: selects the page by the path, and draws it in its frame. Each link loads a new document.

import { clusterPage } from './cluster.js';
import { drawDialog } from './dialog.js';
import { patch } from './dom.js';
import { frame } from './frame.js';
import { overviewPage } from './overview.js';
import { startDrawing } from './redraw.js';
import { servicePage } from './service/page.js';

function selectPage() {
  const [, section, name] = location.pathname.split('/');
  if (section === 'services' && name) return servicePage(decodeURIComponent(name));
  return section === 'cluster' ? clusterPage() : overviewPage();
}

const page = selectPage();
const root = /** @type {HTMLElement} */ (document.getElementById('page'));
document.title = `${page.title} · Trimtab`;

startDrawing(() => {
  patch(root, frame(page));
  drawDialog();
});

addEventListener('keydown', (event) => {
  const search = /** @type {HTMLElement | null} */ (document.querySelector('input[type=search]'));
  if (event.key !== '/' || !search || event.target instanceof HTMLInputElement) return;
  event.preventDefault();
  search.focus();
});
