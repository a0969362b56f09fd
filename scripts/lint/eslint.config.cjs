// CommonJS, because only `require` finds the tools through NODE_PATH.
const js = require("@eslint/js");
const globals = require("globals");
const typescript = require("typescript-eslint");

module.exports = [
  js.configs.recommended,
  ...typescript.configs.recommended.map((config) => ({ ...config, files: ["**/*.ts"] })),
  { ignores: ["src/**"], languageOptions: { globals: globals.node } },
  // The UI's tests pass functions to the browser.
  { files: ["src/**", "tests/ui/**", "examples/*/public/**"], languageOptions: { globals: globals.browser } },
];
