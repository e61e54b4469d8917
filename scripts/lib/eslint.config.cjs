// The lints of scripts/check for programs that run in Node.js, and for the script of the console.
"use strict";

const browser = `AbortSignal DOMParser Node URL addEventListener document fetch getSelection history localStorage location
  matchMedia performance sessionStorage setTimeout`;

module.exports = [
  require("@eslint/js").configs.recommended,
  { languageOptions: { globals: { console: "readonly", process: "readonly" } } },
  {
    files: ["console/assets/*.js"],
    languageOptions: {
      sourceType: "script",
      globals: Object.fromEntries(browser.split(/\s+/).map((name) => [name, "readonly"])),
    },
    rules: { eqeqeq: "error", "no-eval": "error", "no-implied-eval": "error", "prefer-const": "error" },
  },
];
