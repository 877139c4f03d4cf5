import { readdirSync, readFileSync } from "node:fs";
import { defineConfig } from "vite";

/** Emits the licences of the packages in the bundle. */
const licenses = {
  name: "licenses",
  generateBundle() {
    const folders = new Map();
    for (const id of this.getModuleIds()) {
      const match = /^\/.*node_modules\/((?:@[^/]+\/)?[^/]+)/.exec(id);
      if (match) folders.set(match[1], match[0]);
    }
    folders.set("@fontsource-variable/inter", "node_modules/@fontsource-variable/inter");
    const texts = [...folders].sort().map(([name, folder]) => {
      const file = readdirSync(folder).find((file) => /^(un)?licen[cs]e/i.test(file));
      const text = file
        ? readFileSync(`${folder}/${file}`, "utf8")
        : JSON.parse(readFileSync(`${folder}/package.json`, "utf8")).license;
      return `${name}\n\n${text.trim()}\n`;
    });
    this.emitFile({ type: "asset", fileName: "licenses.txt", source: texts.join("\n---\n\n") });
  },
};

// src/lib.rs embeds the files by name, so the names have no hashes.
export default defineConfig({
  root: "web",
  base: "/assets/",
  logLevel: "warn",
  plugins: [licenses],
  build: {
    outDir: "../dist",
    emptyOutDir: true,
    target: "es2022",
    assetsInlineLimit: 0,
    modulePreload: false,
    reportCompressedSize: false,
    rolldownOptions: {
      onwarn(warning, warn) {
        // Packages mark modules with "use client", which only matters to server components.
        if (!["MODULE_LEVEL_DIRECTIVE", "SOURCEMAP_ERROR"].includes(warning.code)) warn(warning);
      },
      output: {
        comments: { legal: false },
        entryFileNames: "console.js",
        chunkFileNames: "[name].js",
        assetFileNames: ({ names: [name] }) =>
          ({ css: "console.css", woff2: "inter.woff2" })[name.split(".").at(-1)] ?? name,
      },
    },
  },
});
