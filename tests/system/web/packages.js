// Loads the npm packages from target/web, where ./install puts them.

import { createRequire } from 'node:module';
import { fileURLToPath } from 'node:url';

/** The repository root. */
export const ROOT = fileURLToPath(new URL('../../../', import.meta.url));

export const requirePackage = createRequire(`${ROOT}target/web/`);
