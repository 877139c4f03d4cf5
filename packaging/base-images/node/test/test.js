// Uses the built-in modules that need native libraries or data files.
const assert = require("node:assert");
const crypto = require("node:crypto");
const http = require("node:http");
const tls = require("node:tls");
const zlib = require("node:zlib");

assert.match(crypto.createHash("sha256").digest("hex"), /^e3b0/);
assert.equal(zlib.brotliDecompressSync(zlib.brotliCompressSync("text")).toString(), "text");
assert.equal(new Intl.NumberFormat("de").format(1000.5), "1.000,5");
tls.createSecureContext();
const server = http.createServer((_, response) => response.end("hello")).listen(0, async () => {
  const response = await fetch(`http://localhost:${server.address().port}/`);
  assert.equal(await response.text(), "hello");
  server.close();
  server.closeAllConnections();
});
