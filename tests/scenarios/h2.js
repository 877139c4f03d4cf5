// A server that speaks only HTTP/2, and echoes the credentials of each request. argv: address.
const fs = require("fs");
const keys = { key: fs.readFileSync("key.pem"), cert: fs.readFileSync("server.pem") };
require("http2")
  .createSecureServer(keys, ({ headers: { authorization } }, response) => {
    const isRight = authorization === `Bearer ${fs.readFileSync("token")}`;
    response.end(`${isRight ? "authorised" : "unauthorised"} ${authorization}`);
  })
  .listen(8443, process.argv[2], () => fs.appendFileSync("events", '{"kind": "h2"}\n'));
