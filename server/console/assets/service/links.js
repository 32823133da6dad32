// Links to logs and dashboards, built from `trimtab serve --console-link` templates.

import { h } from '../dom.js';
import { session } from '../session.js';

/** @param {Record<string, string>} values `service`. For an instance, also `group`, `instance` and `host`. */
export function links(values) {
  const fill = (/** @type {string} */ url) =>
    url.replace(/\{(service|group|instance|host)\}/g, (_, name) =>
      encodeURIComponent(values[name]),
    );
  return Object.entries(session.value?.links ?? {})
    .filter(([, url]) => /\{(group|instance|host)\}/.test(url) === 'instance' in values)
    .map(([title, url]) => h('a.button.small', { href: fill(url), target: '_blank' }, title));
}
