// Compresses `dist` into `bundle`. With --check, it fails if that would change anything.
// Contents are compared after decompression, because zlib's output differs between versions.
import { existsSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { gunzipSync, gzipSync } from "node:zlib";

for (const name of readdirSync("dist")) {
  const content = readFileSync(`dist/${name}`);
  const path = `bundle/${name}.gz`;
  if (existsSync(path) && gunzipSync(readFileSync(path)).equals(content)) continue;
  if (process.argv.includes("--check")) {
    console.error(`error: control-plane/console/${path} is out of date; run \`make console\``);
    process.exitCode = 1;
  } else {
    writeFileSync(path, gzipSync(content, { level: 9 }));
  }
}
