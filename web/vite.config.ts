import { fileURLToPath } from "node:url";
import { defineConfig } from "vite";

/** The server that answers API calls during development: `dagmar ui` or a coordinator. */
const backend = `http://${process.env.DAGMAR_ADDR?.split(",")[0] ?? "127.0.0.1:7420"}`;

export default defineConfig({
  // Relative URLs also work behind a proxy that adds a path prefix.
  base: "./",
  resolve: { alias: { "@": fileURLToPath(new URL("src", import.meta.url)) } },
  css: { modules: { generateScopedName: "[local]-[hash:base64:4]" } },
  build: {
    target: ["chrome123", "firefox124", "safari17.5"],
    license: { fileName: "licenses.md" },
    modulePreload: { polyfill: false },
    // The Content Security Policy allows no fonts in data URLs.
    assetsInlineLimit: 0,
  },
  // Lets a worker load code on demand.
  worker: { format: "es" },
  server: {
    host: "127.0.0.1",
    proxy: { "^/(?!src/|node_modules/|@|favicon|index\\.html|\\?|$)": backend },
  },
});
