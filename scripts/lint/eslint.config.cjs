// CommonJS, because only `require` finds the tools through NODE_PATH.
const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
  js.configs.recommended,
  { ignores: ["src/**"], languageOptions: { globals: globals.node } },
  // The UI's tests pass functions to the browser.
  { files: ["src/**", "tests/ui/**"], languageOptions: { globals: globals.browser } },
];
